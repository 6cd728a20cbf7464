//! The first phase of a Redis connection, and its logins with `AUTH` or `HELLO`.
//!
//! While users are on, a client is *unauthenticated* until it has logged in, unless its certificate names a user. On a
//! port that only passwords protect, every client is also unauthenticated while users are off. Anybody can open such
//! connections, so they must not use up the places or the memory of the real clients (fault N14). They may send only a
//! few small commands, and are *admitted* as clients after the login.
//!
//! A login only sets the user of the connection. The store checks that user's permissions with each command.

use bytes::Bytes;
use raft_kv::store::StoreError;
use raft_kv::users::UserError;
use tokio::task::{spawn_local, yield_now};

use super::{ConnectionClosed, RedisConnection};
use crate::local::LocalError;
use crate::local::login::LoginSource;
use crate::resp::command_table::CommandSpec;
use crate::resp::reply_buffer::ReplyBuffer;
use crate::resp::server_commands::Hello;
use crate::resp::store::error_reply;

impl RedisConnection {
    /// Waits for a login if the client needs one, and then starts the task of the connection. Only then does it count
    /// as a client.
    pub(in crate::resp) async fn admit(mut self) {
        if self.authenticate().await.is_err() {
            return;
        }

        // The client counts as authenticated from the start of its place, because the login is over.
        let Some(place) = self.server.open.admit(self.id, true) else {
            // The port is full. The error replaces any unsent reply, such as the `OK` of the login.
            self.replies = ReplyBuffer::default();
            self.replies.error("ERR max number of clients reached");
            let _ = self.close().await;
            return;
        };

        // A new place counts as idle, but commands may have arrived together with the login.
        place.set_idle_since(None);
        let evicted = place.evicted();
        self.place = Some(place);
        spawn_local(async move {
            tokio::select! {
                _ = self.run() => {}
                // The port is full, and a new connection has taken this place.
                () = evicted => {}
            }
        });
    }

    /// Serves the client until it has logged in, and returns at once if it need not. Meanwhile,
    /// `ServerCommands::authorize` refuses the commands that need a user.
    ///
    /// The buffers stay small, so they do not count towards the budget of the clients.
    async fn authenticate(&mut self) -> Result<(), ConnectionClosed> {
        let mut commands = 0;
        let mut received_bytes = 0;
        while self.store.is_unauthenticated().await {
            if let Some(command) = self.next_command().transpose() {
                commands += 1;
                self.execute(command).await?;
            } else if received_bytes < ANONYMOUS_BYTES_MAX {
                // Count all received bytes instead of the buffered ones. The parser discards empty commands, so a
                // client could otherwise send those without end.
                let before = self.parser.unparsed_bytes();
                self.receive().await?;
                received_bytes += self.parser.unparsed_bytes().saturating_sub(before);
                yield_now().await;
            } else {
                self.replies.error("NOAUTH the command is too long: send the password first");
                return self.close().await;
            }
            if commands > ANONYMOUS_COMMANDS_MAX {
                return self.close().await;
            }
        }
        self.server_commands.is_authenticated = true;
        Ok(())
    }

    /// Changes the user if the command has a password, and otherwise does nothing. After a failure, the connection
    /// keeps its user.
    pub(super) async fn log_in(&mut self, spec: &CommandSpec, words: &[Bytes]) -> Result<(), String> {
        let credentials = match (spec.name, words) {
            ("auth", [_, password]) => Some((DEFAULT_USER, &password[..])),
            ("auth", [_, user, password]) => Some((&user[..], &password[..])),
            ("hello", [_, arguments @ ..]) => Hello::parse(arguments)?.credentials,
            _ => None,
        };
        let Some((user, password)) = credentials else { return Ok(()) };

        let source = LoginSource { connection: self.id, ip: self.socket.ip() };
        match self.store.log_in(str::from_utf8(user).unwrap_or_default(), password, source).await {
            Ok(token) => {
                self.store = self.store.for_socket(&self.socket, Some(token.as_bytes()));
                self.cursors = self.cursors.of_user(self.store.caller.name());
                self.server_commands.is_authenticated = true;
                Ok(())
            }
            // Users are off. Like a Redis without a password, accept any password for the user `default`, but only if
            // the command names that user. `AUTH password` alone is an error.
            Err(LocalError::Store(StoreError::User(UserError::NotEnabled))) if user == DEFAULT_USER => match words {
                [_, _] => Err("ERR AUTH <password> called without any password configured for the default user. \
                               Are you sure your configuration is correct?"
                    .into()),
                _ => Ok(()),
            },
            Err(error) => Err(error_reply(&error)),
        }
    }
}

/// The user of an `AUTH` that has only a password.
const DEFAULT_USER: &[u8] = b"default";

/// Limits the input before the login. It is ample for a name and a password.
const ANONYMOUS_BYTES_MAX: usize = 16 << 10;

/// Limits the guesses of the password per connection, and the unread replies.
const ANONYMOUS_COMMANDS_MAX: usize = 128;
