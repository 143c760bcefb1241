//! What the handshakes with one server have learned about the user's ACL permissions. A denied command is an entry in the
//! server's ACL log, on which operators alert, so a handshake does not send one that it can expect to be denied.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use arc_swap::ArcSwapOption;

use super::settings::{Admit, HandshakeTime};
use dcc_model::hybrid_clock::steady_now_us;

/// For this long after `INFO` was denied, handshakes leave it out. A program may start an event loop for each request.
const INFO_PAUSE_US: u64 = 30_000_000;

/// Returns 1 if the user may run `CONFIG GET`, plus 2 if `CLUSTER INFO` or `CLUSTER MYID` is denied, without causing a denial.
/// It needs Redis 7. The flag lets it run while writes pause.
pub(super) const CONFIG_CHECK: &[u8] = b"#!lua flags=no-writes
local function denies(name) return select(2, pcall(redis.acl_check_cmd, 'cluster', name)) == false end
return (redis.acl_check_cmd('config', 'get', 'maxmemory') and 1 or 0) + ((denies('info') or denies('myid')) and 2 or 0)";

/// Whether the user may run `CONFIG GET`, which the advised ACL rule does not allow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ConfigAccess {
    Unknown,
    Allowed,
    Denied,
}

/// Shared by the connections of one `Server`. It has no lock, so a forked child keeps it.
#[derive(Default)]
pub(super) struct Permissions {
    config: AtomicU8,
    denies_cluster_info: AtomicBool,
    info_denied_us: AtomicU64,
    wants_trimmed_login: AtomicBool,
    has_logged_in: AtomicBool,
    /// See `Server::defer_size_limit`.
    defers_size_limit: AtomicBool,
    /// Set only if the user may run `INFO`.
    pub(super) handshake_time: ArcSwapOption<HandshakeTime>,
    /// See `Server::with_admission`.
    pub(super) admit: Option<Admit>,
}

impl Permissions {
    pub(super) fn new(admit: Option<Admit>) -> Self {
        Self {
            admit,
            ..Self::default()
        }
    }

    pub(super) fn config(&self) -> ConfigAccess {
        let index = usize::from(self.config.load(Ordering::Relaxed));
        [ConfigAccess::Unknown, ConfigAccess::Allowed, ConfigAccess::Denied][index]
    }

    pub(super) fn set_config(&self, access: ConfigAccess) {
        self.config.store(access as u8, Ordering::Relaxed);
    }

    pub(super) fn defers_size_limit(&self) -> bool {
        self.defers_size_limit.load(Ordering::Relaxed)
    }

    pub(super) fn defer_size_limit(&self) {
        self.defers_size_limit.store(true, Ordering::Relaxed);
    }

    pub(super) fn denies_cluster_info(&self) -> bool {
        self.denies_cluster_info.load(Ordering::Relaxed)
    }

    pub(super) fn set_denies_cluster_info(&self, is_denied: bool) {
        self.denies_cluster_info.store(is_denied, Ordering::Relaxed);
    }

    /// Whether the last login that succeeded used `Credentials::trimmed`.
    pub(super) fn wants_trimmed_login(&self) -> bool {
        self.wants_trimmed_login.load(Ordering::Relaxed)
    }

    /// Whether any handshake has succeeded.
    pub(super) fn has_logged_in(&self) -> bool {
        self.has_logged_in.load(Ordering::Relaxed)
    }

    pub(super) fn note_login(&self, is_trimmed: bool) {
        self.wants_trimmed_login.store(is_trimmed, Ordering::Relaxed);
        self.has_logged_in.store(true, Ordering::Relaxed);
    }

    pub(super) fn was_info_denied(&self) -> bool {
        steady_now_us() < self.info_denied_us.load(Ordering::Relaxed) + INFO_PAUSE_US
    }

    pub(super) fn deny_info(&self) {
        self.info_denied_us.store(steady_now_us(), Ordering::Relaxed);
    }
}
