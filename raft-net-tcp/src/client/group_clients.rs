//! The clients with which a host reaches the groups that it doesn't run (`routed.rs`).
//!
//! The host keeps one *template* per group, and each request uses a clone of it. The clones share their connections and
//! reuse each other's sessions. They also return the members that they have learned to the template, so a group that
//! moves step by step is never lost.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_core::{GroupId, NodeId};
use raft_runtime::HostInbox;

use super::{Client, ClientOptions};
use crate::streams::Streams;
use crate::tls::Tls;

/// The templates of one host.
pub(crate) struct GroupClients {
    /// The cluster and the credentials of the host.
    options: ClientOptions,
    state: Mutex<State>,
}

struct State {
    templates: BTreeMap<GroupId, Template>,
    /// The host's [peers](HostInbox::known_servers). Collecting them visits all its groups, so they are kept for a while.
    peers: BTreeMap<NodeId, String>,
    /// The servers that dropped templates had. Their groups may run nowhere else.
    learned: BTreeMap<NodeId, String>,
    /// When the peers were collected. `None` before the first request.
    refreshed_at: Option<Instant>,
}

struct Template {
    client: Client,
    /// The time of the peers that `client` has.
    refreshed_at: Option<Instant>,
}

impl GroupClients {
    /// Makes the templates available to [`of`](Self::of).
    pub(crate) fn install(host: &HostInbox, tls: Option<Tls>, streams: Option<Streams>) {
        let options =
            ClientOptions { cluster: host.options().cluster.clone(), tls, streams, ..ClientOptions::default() };
        let state =
            State { templates: BTreeMap::new(), peers: BTreeMap::new(), learned: BTreeMap::new(), refreshed_at: None };
        host.transport_state().get_or_init(|| Box::new(Self { options, state: Mutex::new(state) }));
    }

    /// `None` if the host has a transport of its own.
    pub(super) fn of(host: &HostInbox) -> Option<&Self> {
        host.transport_state().get()?.downcast_ref()
    }

    /// Returns a client for one request. The addresses in `servers` take precedence over those that the host has.
    pub(super) fn client(&self, host: &HostInbox, group: GroupId, servers: &[(NodeId, String)]) -> Client {
        let State { templates, peers, learned, refreshed_at } = &mut *self.state.lock();
        if refreshed_at.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL) {
            // This closes their connections. It also bounds the memory if callers name ever new groups.
            for (_, idle) in templates.extract_if(.., |_, it| it.refreshed_at.is_none_or(|at| at.elapsed() >= IDLE_MAX))
            {
                learned.extend(idle.client.servers.iter().filter_map(|(id, address)| Some((*id, address.clone()?))));
            }
            *peers = learned.clone().into_iter().chain(host.known_servers()).collect();
            *refreshed_at = Some(Instant::now());
        }

        let template = templates.entry(group).or_insert_with(|| {
            let options = ClientOptions { group, ..self.options.clone() };
            Template { client: Client::new(peers.clone(), options).share(), refreshed_at: None }
        });
        if template.refreshed_at != *refreshed_at {
            template.refreshed_at = *refreshed_at;
            peers.iter().for_each(|(id, address)| template.client.set_address(*id, address));
        }
        let mut client = template.client.clone();
        servers.iter().for_each(|(id, address)| client.set_address(*id, address));
        client
    }

    /// Keeps the servers that a client from [`client`](Self::client) has learned, and the one that it has ended with.
    pub(super) fn learn_from(&self, client: &Client) {
        let mut state = self.state.lock();
        let Some(Template { client: template, .. }) = state.templates.get_mut(&client.options.group) else { return };
        for (id, address) in &client.servers {
            template.servers.entry(*id).or_insert_with(|| address.clone());
        }
        template.target = client.target.filter(|target| *target != Client::ANY_SERVER);
    }
}

impl Client {
    /// Adds a server, or changes its address.
    fn set_address(&mut self, id: NodeId, address: &String) {
        if id == Self::ANY_SERVER {
            self.addresses_without_id.push(address.clone());
        } else if self.servers.get(&id).and_then(Option::as_ref) != Some(address) {
            self.servers.insert(id, Some(address.clone()));
        }
    }
}

/// A new peer of the host is used after at most this time.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// A template is dropped after this time without a request. A server closes an idle connection after the same time.
const IDLE_MAX: Duration = Duration::from_secs(300);
