//! A server of the store inside the user's program, with a handle that provides its clients.

use std::ops::Deref;

use raft_kv::KvMachine;
use raft_net_tcp::{Client, Options, Raft, Raw, ServerError};
use raft_typed::session::Sessions;

use crate::server::client_options;
use crate::{FrontEnds, KvClient, spawn};

/// A running server of the store. Dropping the last clone stops the server.
///
/// It has all methods of [`Raft`], such as those that change the members, take a backup and shut the server down.
#[derive(Clone, Debug)]
pub struct KvServer {
    raft: Raft<Raw<Sessions<KvMachine>>>,
    client: KvClient,
}

/// Starts a server of the store on its own threads, and waits until it has restored its state. To answer probes during
/// a long start, use [`spawn`].
///
/// ```no_run
/// use raft_net_kv::{FrontEnds, Options};
///
/// # async fn example() -> Result<(), raft_net_kv::Cause> {
/// let options = Options::new(1, [(1, "127.0.0.1:8001")], "data/store");
/// let server = raft_net_kv::start(options, FrontEnds::default()).await?;
/// server.client().put("greeting", "hello").await?;
/// server.shutdown().await?;
/// # Ok(())
/// # }
/// ```
pub async fn start(options: Options, front_ends: FrontEnds) -> Result<KvServer, ServerError> {
    let client_options = client_options(&options);
    let (raft, _) = spawn(options, front_ends)?;
    raft.started().await?;
    let address = raft.address().map(|address| (Client::ANY_SERVER, address));
    let client = KvClient::new(Client::new(address, client_options));
    Ok(KvServer { raft, client })
}

impl KvServer {
    /// Returns a client that begins at this server, and uses its cluster name, its certificate and its streams. The call
    /// is cheap enough to make for each request.
    ///
    /// With TLS, that certificate gives it an operator's rights. Without TLS, it must [log in](KvClient::log_in) if
    /// users are enabled.
    #[must_use]
    pub fn client(&self) -> KvClient {
        self.client.clone()
    }
}

impl Deref for KvServer {
    type Target = Raft<Raw<Sessions<KvMachine>>>;

    fn deref(&self) -> &Self::Target {
        &self.raft
    }
}
