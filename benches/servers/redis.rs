//! Redis with one server that syncs its append-only file before it replies, and a client for its protocol.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use raft_examples::client::load_generator::LoadTarget;

use crate::users;

pub(crate) struct Redis {
    stream: BufReader<TcpStream>,
    /// The request, then the response.
    buffer: Vec<u8>,
}

impl Redis {
    async fn connect(port: u16) -> Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await.with_context(|| format!("Redis at port {port}"))?;
        stream.set_nodelay(true)?;
        Ok(Self { stream: BufReader::new(stream), buffer: Vec::new() })
    }

    /// Any reply but a simple string or a bulk string is an error.
    async fn request(&mut self, words: &[&[u8]]) -> Result<()> {
        let Self { stream, buffer } = self;
        buffer.clear();
        buffer.extend(format!("*{}\r\n", words.len()).into_bytes());
        for word in words {
            buffer.extend(format!("${}\r\n", word.len()).into_bytes());
            buffer.extend_from_slice(word);
            buffer.extend_from_slice(b"\r\n");
        }
        stream.get_mut().write_all(buffer).await?;
        buffer.clear();
        stream.read_until(b'\n', buffer).await?;
        let line = String::from_utf8_lossy(buffer).trim_end().to_owned();
        match line.split_at_checked(1) {
            Some(("+", _)) | Some(("$", "-1")) => Ok(()),
            Some(("$", length)) => {
                buffer.resize(length.parse::<usize>()? + 2, 0);
                stream.read_exact(buffer).await?;
                Ok(())
            }
            _ => bail!(line),
        }
    }
}

impl LoadTarget for Redis {
    type Error = anyhow::Error;

    async fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.request(&[b"SET", key, value]).await
    }

    async fn get(&mut self, key: &[u8]) -> Result<()> {
        self.request(&[b"GET", key]).await
    }
}

pub(crate) fn command(dir: &Path, port: u16) -> Command {
    let mut command = Command::new("redis-server");
    command.arg("--port").arg(port.to_string()).arg("--dir").arg(dir);
    command.args(["--bind", "127.0.0.1", "--appendonly", "yes", "--appendfsync", "always", "--save", ""]);
    command
}

pub(crate) async fn targets(port: u16, clients: usize, has_users: bool) -> Result<Vec<Redis>> {
    let mut targets = Vec::with_capacity(clients);
    for _ in 0..clients {
        let mut target = Redis::connect(port).await?;
        if has_users {
            target.request(&[b"AUTH", users::NAME.as_bytes(), users::PASSWORD.as_bytes()]).await?;
        }
        targets.push(target);
    }
    Ok(targets)
}
