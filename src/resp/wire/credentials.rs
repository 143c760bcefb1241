//! Usernames and passwords, fixed or rotating.
//!
//! Invariant: `Debug` never shows a password.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use dcc_model::text::trim;

/// What a connection authenticates with.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The ACL user. `None` means the user in the URL, or `default`.
    pub username: Option<String>,
    /// A password or a token.
    pub password: String,
}

impl Credentials {
    pub(super) fn username(&self) -> &str {
        self.username.as_deref().unwrap_or("default")
    }

    /// These credentials without the line end or byte order mark of a secret file; `None` if they have neither.
    ///
    /// A server may have been set up from the same file, so only the server can tell which form is right.
    pub fn trimmed(&self) -> Option<Self> {
        let username = self.username.as_deref().map(|username| trim(username).to_owned());
        let trimmed = Self {
            username,
            password: trim(&self.password).to_owned(),
        };
        (trimmed != *self).then_some(trimmed)
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

/// Holds credentials that change, such as a rotating password or an IAM token. The provider fetches them in the background.
/// An open connection sends `AUTH` ahead of its next command when they have changed.
pub trait CredentialProvider: Send + Sync {
    /// A number that changes after the credentials have changed. Called for every request, so it must be cheap.
    fn version(&self) -> u64;

    /// The latest credentials. Must not block.
    fn credentials(&self) -> Credentials;

    /// Called when a server has rejected the credentials. Starts a fetch, and waits for it until `deadline` at most.
    fn refresh(&self, deadline: Instant);

    /// Called when a new connection has logged in. A provider that backs off after rejections starts again from its shortest pause.
    fn accepted(&self) {}
}

/// A provider that is compared by identity.
#[derive(Clone)]
pub(super) struct Provider(pub(super) Arc<dyn CredentialProvider>);

impl PartialEq for Provider {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Provider {}
