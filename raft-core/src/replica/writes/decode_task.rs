//! A leader decodes forwarded commands before they enter its log (fault V1). That runs the code of the state machine, so it is a task for
//! another thread (fault P9).

use core::marker::PhantomData;

use crate::replica::Replica;
use crate::replica::apply::decoding::check_batch;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::error::PeerFault;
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
    machine: PhantomData<fn() -> M>,
}

impl<M: StateMachine> DecodeTask<M> {
    /// Does the work.
    #[must_use]
    pub fn run(self) -> Self {
        let is_decodable =
            matches!(&self.message.body, Body::Forward(it) if check_batch::<M>(&it.payload, self.versions).is_ok());
        Self { is_decodable, ..self }
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Like [`receive`](Self::receive), but returns a task instead of decoding forwarded commands in place.
    #[must_use]
    pub fn begin_receive(&mut self, message: Message) -> Option<DecodeTask<M>> {
        if matches!(message.body, Body::Forward(_)) {
            return Some(DecodeTask {
                message,
                versions: self.facts.versions,
                is_decodable: false,
                machine: PhantomData,
            });
        }
        self.handle_message(message);
        None
    }

    /// Handles the message of a task that has run.
    pub fn finish_receive(&mut self, DecodeTask { message, is_decodable, .. }: DecodeTask<M>) {
        if is_decodable {
            self.handle_message(message);
        } else {
            self.notice(Notice::MessageDropped { from: message.from, reason: PeerFault::Undecodable });
        }
    }
}
