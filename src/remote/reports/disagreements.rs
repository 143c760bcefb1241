//! Warns if a client's URLs or `replicas` disagree with the fleet. The fleet's record wins, but only until all its servers
//! restart empty: the first client then founds it again, with its own settings.

use super::shortfalls;
use crate::backend::{Backend, Roster};
use crate::engine::Servers;
use crate::protocol::member::RebalanceRole;
use dcc_model::escape::Escaped;
use dcc_resp::wire::{Endpoint, Target};

const LOG_TARGET: &str = "distributed_consistent_cache::remote::status";

impl Servers {
    /// The URL with which this client has named a member.
    pub(crate) fn given_endpoint(&self, address: &str) -> Option<&Endpoint> {
        let given = self.backend().transport().given_address(address)?;
        let mut endpoints = self.targets().iter().map(Target::data_node);
        endpoints.find(|endpoint| endpoint.to_string() == given)
    }

    pub(crate) fn has_zones_in_urls(&self) -> bool {
        self.targets().iter().any(|target| target.data_node().zone().is_some())
    }

    /// Logs each disagreement when it arises.
    pub(crate) fn warn_of_disagreements(&self) {
        let roster = self.backend().roster();
        if roster.revision == 0 {
            return;
        }

        let warnings = [self.zones_warning(&roster), self.replicas_warning(&roster)];
        let warnings: Vec<_> = warnings.into_iter().flatten().collect();
        let found = self.shortfalls();
        let before = self.disagreements.swap([&warnings[..], &found].concat().into());

        for warning in warnings.iter().filter(|warning| !before.contains(warning)) {
            log::warn!(target: LOG_TARGET, "{warning}");
        }
        if self.expectations.is_application {
            let prefix = String::from_utf8_lossy(self.backend().transport().keyspace().prefix());
            for shortfall in found.iter().filter(|shortfall| !before.contains(shortfall)) {
                shortfalls::warn(&prefix, self.targets(), shortfall);
            }
        }
    }

    fn zones_warning(&self, roster: &Roster) -> Option<String> {
        let has_zones_in_urls = self.has_zones_in_urls();
        if !self.is_fleet() {
            let is_ignored = has_zones_in_urls && self.backend().fleet().is_none();
            return is_ignored.then(|| "zone= is ignored, because the servers are a Cluster: remove it".to_owned());
        }

        let members = roster.servers.iter().map(|server| &server.member);
        let staying = members.filter(|member| member.role != RebalanceRole::Leaves);
        // A tool needs no zones, because it founds no fleet.
        let differences = staying
            .filter(|member| has_zones_in_urls || self.expectations.is_application && member.next_zone.is_some())
            .filter_map(|member| Some((self.given_endpoint(&member.address)?, member.next_zone.as_deref())))
            .filter(|(given, zone)| given.zone() != *zone);

        let name = |zone: Option<&str>| zone.map_or_else(|| "no zone".to_owned(), |zone| format!("zone={zone}"));
        let describe = |(given, zone): (&Endpoint, Option<&str>)| {
            let url = given.url();
            format!(
                "{} has {} in its URL, and {} in the fleet",
                Escaped(&url),
                name(given.zone()),
                name(zone)
            )
        };
        let differences: Vec<_> = differences.map(describe).collect();

        (!differences.is_empty()).then(|| {
            format!(
                "the URLs and the fleet disagree about zones: {}. The fleet's zones apply, until all its servers restart \
                 empty. Correct the URLs, or run `dccache fleet zones`",
                differences.join("; ")
            )
        })
    }

    fn replicas_warning(&self, roster: &Roster) -> Option<String> {
        let fleet = self.backend().fleet().filter(|_| self.is_fleet())?;
        let asked = fleet.given_replicas();
        let found = roster.next_replicas;
        let is_shortfall = found == 2 && self.wants_third_replica(roster);
        let is_too_few = found < asked && !is_shortfall;
        let is_too_many = found > asked && self.expectations.has_replicas && roster.revision > 1;

        ((is_too_few || is_too_many) && self.expectations.is_application).then(|| {
            format!(
                "the existing fleet with this prefix keeps its replicas={found} (asked for: {asked}). Pass \
                 replicas={found}, or run `dccache fleet replicas {asked}`"
            )
        })
    }
}
