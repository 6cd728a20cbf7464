//! A leader decodes forwarded commands before they enter its log (fault V1), and an older release those of a trial (fault A3). That runs the
//! code of the state machine, so it is a task for another thread (fault P9).

use alloc::vec::Vec;
use core::marker::PhantomData;

use crate::replica::Replica;
use crate::replica::apply::decoding::check_batch;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::entry::batch::Commands;
use crate::types::error::PeerFault;
use crate::types::message::cluster_request::{Content, Token};
use crate::types::message::{Body, Message};
use crate::types::notice::Notice;
use crate::types::version::Versions;

/// Decodes the commands in a message. From [`Replica::begin_receive`]. Call [`run`](Self::run) on any thread, then
/// [`Replica::finish_receive`], in the order of the messages.
#[derive(Debug)]
pub struct DecodeTask<M> {
    message: Message,
    versions: Versions,
    is_decodable: bool,
    /// The positions of the commands that have failed a trial.
    failed: Vec<usize>,
    machine: PhantomData<fn() -> M>,
}

impl<M: StateMachine> DecodeTask<M> {
    /// Does the work.
    #[must_use]
    pub fn run(self) -> Self {
        if let Some((_, payload)) = trial_in(&self.message) {
            return Self { is_decodable: true, failed: self.try_commands(payload), ..self };
        }
        let is_decodable =
            matches!(&self.message.body, Body::Forward(it) if check_batch::<M>(&it.payload, self.versions).is_ok());
        Self { is_decodable, ..self }
    }

    fn try_commands(&self, payload: &[u8]) -> Vec<usize> {
        let mut commands = Commands::of(payload);
        // The log decides about a command that declares a later version, because the activation may precede it.
        let failed = commands.with_conditions().enumerate().filter(|(_, (condition, command))| {
            condition.is_none_or(|it| it.version <= self.versions.newest) && M::check_command(command).is_err()
        });
        failed.map(|(position, _)| position).collect()
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Like [`receive`](Self::receive), but returns a task instead of decoding commands in place.
    #[must_use]
    pub fn begin_receive(&mut self, message: Message) -> Option<DecodeTask<M>> {
        if matches!(message.body, Body::Forward(_)) || trial_in(&message).is_some() {
            return Some(DecodeTask {
                message,
                versions: self.facts.versions,
                is_decodable: false,
                failed: Vec::new(),
                machine: PhantomData,
            });
        }
        self.handle_message(message);
        None
    }

    /// Handles the message of a task that has run.
    pub fn finish_receive(&mut self, DecodeTask { message, is_decodable, failed, .. }: DecodeTask<M>) {
        if is_decodable {
            if let Some((token, _)) = trial_in(&message) {
                self.respond_to_trial(&message, token, failed);
            }
            self.handle_message(message);
        } else {
            self.notice(Notice::MessageDropped { from: message.from, reason: PeerFault::Undecodable });
        }
    }
}

fn trial_in(message: &Message) -> Option<(Token, &[u8])> {
    let Body::Cluster(body) = &message.body else { return None };
    let Content::Trial(token, payload) = &body.content else { return None };
    Some((*token, payload))
}
