//! A replicated counter whose own API and Raft share one gRPC port. `README.md` shows how to run it.

use std::error::Error;
use std::iter::successors;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use grpc_counter::glue::{RaftService, streams};
use grpc_counter::load_tls;
use grpc_counter::proto::counter_client::CounterClient;
use grpc_counter::proto::counter_server::{self, CounterServer};
use grpc_counter::proto::{Number, raft_server::RaftServer};
use raft_net_tcp::raft_core::NodeId;
use raft_net_tcp::{Application, Cause, Client, ClientOptions, Options, Raft};
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Response, Status};

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Counter {
    count: i64,
}

impl Application for Counter {
    type Command = i64;
    type Reply = i64;

    fn apply(&mut self, amount: i64) -> i64 {
        self.count = self.count.saturating_add(amount);
        self.count
    }
}

/// The service's own API.
struct Api(Raft<Counter>);

#[tonic::async_trait]
impl counter_server::Counter for Api {
    async fn add(&self, request: Request<Number>) -> Result<Response<Number>, Status> {
        match self.0.write(request.into_inner().value).await {
            Ok(value) => Ok(Response::new(Number { value })),
            // gRPC clients repeat a call that is `unavailable`, which is only safe if the write wasn't applied.
            Err(error) if error.is_retryable() => Err(Status::unavailable(error.to_string())),
            Err(error) => Err(Status::unknown(error.to_string())),
        }
    }
}

/// Run or call a replicated counter
#[derive(Parser)]
struct Arguments {
    /// Directory with the certificates from `raftkv server certs`
    #[arg(long, global = true, default_value = "certs")]
    certs: PathBuf,
    /// Address of the server to call
    #[arg(long, global = true, default_value = "127.0.0.1:7501")]
    server: String,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a server
    Serve {
        id: u64,
        /// The initial members. A server that is added later lists itself too
        #[arg(long, value_name = "ID=ADDRESS", value_delimiter = ',', value_parser = parse_member)]
        #[arg(default_value = "1=127.0.0.1:7501,2=127.0.0.1:7502,3=127.0.0.1:7503")]
        peers: Vec<(NodeId, SocketAddr)>,
        /// Create the data directory from this backup first
        #[arg(long, value_name = "FILE")]
        restore: Option<PathBuf>,
    },
    /// Add a number through the service's own API
    Add { amount: i64 },
    /// Create the cluster
    Init,
    /// Add a server that is running
    AddMember { id: u64, address: String },
    /// Save the state to a file
    Backup { file: PathBuf },
}

fn parse_member(text: &str) -> Result<(NodeId, SocketAddr), Cause> {
    let (id, address) = text.split_once('=').ok_or("expected ID=ADDRESS")?;
    Ok((NodeId(id.trim().parse()?), address.trim().parse()?))
}

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    let Err(error) = run(Arguments::parse()).await else { return ExitCode::SUCCESS };
    // Tonic's errors only name the cause in their sources.
    let causes = successors(Some(&*error as &dyn Error), |&cause| cause.source());
    eprintln!("error: {}", Vec::from_iter(causes.map(ToString::to_string)).join(": "));
    ExitCode::FAILURE
}

async fn run(Arguments { certs, server, command }: Arguments) -> Result<(), Cause> {
    // Raft's own client uses the same streams as the servers.
    let operator = || -> Result<Client, Cause> {
        let mut options = ClientOptions::default();
        options.streams = Some(streams(load_tls(&certs, "operator")?.0));
        Ok(Client::new([(Client::ANY_SERVER, &server)], options).operator())
    };
    match command {
        Command::Serve { id, peers, restore } => serve(NodeId(id), &peers, &certs, restore).await?,
        Command::Add { amount } => {
            let endpoint = Endpoint::from_shared(format!("https://{server}"))?;
            let channel = endpoint.tls_config(load_tls(&certs, "client-1")?.0)?.connect().await?;
            let count = CounterClient::new(channel).add(Number { value: amount }).await?.into_inner().value;
            println!("the counter is {count}");
        }
        Command::Init => {
            let is_new = operator()?.init().await?;
            println!("{}", if is_new { "created the cluster" } else { "the cluster already exists" });
        }
        Command::AddMember { id, address } => {
            operator()?.add_member(NodeId(id), &address).await?;
            println!("added server {id}");
        }
        Command::Backup { file } => {
            operator()?.backup(&file).await?;
            println!("saved {}", file.display());
        }
    }
    Ok(())
}

async fn serve(id: NodeId, peers: &[(NodeId, SocketAddr)], certs: &Path, backup: Option<PathBuf>) -> Result<(), Cause> {
    let &(_, address) = peers.iter().find(|(peer, _)| *peer == id).ok_or("this server isn't in --peers")?;
    let (client_tls, server_tls) = load_tls(certs, &format!("server-{id}"))?;

    let streams = streams(client_tls);
    let mut options = Options::new(id, peers.iter().copied(), format!("data/grpc-{id}")).join(address);
    options.tcp.streams = Some(streams.clone());
    if let Some(backup) = backup {
        options.clone().restore(&backup, Counter::default(), &[]).await?;
    }
    // Unlike `start`, this doesn't wait, so the port is open while the server needs its peers to repair its files.
    let raft = raft_net_tcp::spawn(options, Counter::default())?;
    let port = Server::builder()
        .tls_config(server_tls)?
        .add_service(CounterServer::new(Api(raft.clone())))
        .add_service(RaftServer::new(RaftService(streams)))
        .serve_with_incoming(TcpIncoming::bind(address)?.with_nodelay(Some(true)));

    // The port stays open during the shutdown, in which a leader hands over to another server.
    let port = tokio::spawn(port);
    tokio::select! {
        ended = port => Ok(ended??),
        // The server was removed, or it can't continue safely.
        cause = raft.stopped() => Err(cause.into()),
        _ = tokio::signal::ctrl_c() => Ok(raft.shutdown().await?),
    }
}
