//! Lets an application run a task on only one server at a time: the leader.
//!
//! A check such as "am I the leader?" is outdated as soon as it returns. So `Raft::leadership` returns a value that
//! names one term, and writes through that value apply only in this term.

use std::fmt;

use raft_core::Term;
use raft_core::status::{RoleName, Status};
use raft_typed::{LogPosition, Replicated};

use crate::error::{Error, Rejection};
use crate::handle::raft::Raft;

/// One term in which a server leads. From [`Raft::leadership`]; it keeps the server running.
///
/// A server learns only after a delay that it no longer leads, so two tasks can overlap. Only one of them can
/// [`write`](Self::write). For effects on other systems, send the [`term`](Self::term) along as a fencing token, and
/// let those systems refuse a lower term than they have seen.
///
/// # Cancel safety
/// `lost` is cancel safe. `write` is not, like [`Raft::write`].
pub struct Leadership<A> {
    raft: Raft<A>,
    term: Term,
}

impl<A: Replicated> Raft<A> {
    /// Waits until this server leads, and has applied the entries of all earlier leaders. There is no timeout. It
    /// also waits while the server is repaired, or waits for a [skip](Self::skip).
    ///
    /// A leader gets its result at once, so pause before you begin again after an error:
    ///
    /// ```
    /// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    /// # struct Counter(u64);
    /// # impl raft_runtime::Application for Counter {
    /// #     type Command = u64;
    /// #     type Reply = ();
    /// #     fn apply(&mut self, amount: u64) { self.0 += amount; }
    /// # }
    /// async fn count_seconds(raft: raft_runtime::Raft<Counter>) {
    ///     while let Ok(leadership) = raft.leadership().await {
    ///         while leadership.write(1).await.is_ok() {
    ///             tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    ///         }
    ///         tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    ///     }
    /// }
    /// ```
    ///
    /// # Errors
    /// The server has stopped, or has halted for another reason.
    pub async fn leadership(&self) -> Result<Leadership<A>, Error> {
        let mut status = self.status();
        let mut state = self.inbox.shared.state.subscribe();
        loop {
            state.borrow_and_update().check_not_ended()?;

            let led = led_term(status.borrow_and_update().as_ref());
            if let Some(term) = led {
                // A confirmed read follows the first entry of this term, so the entries of all earlier leaders are
                // applied then.
                match self.inbox.confirm().await {
                    // A follower can confirm a read too, so check that this server still leads in the same term.
                    Ok(_) if led_term(status.borrow().as_ref()) == led => {
                        return Ok(Leadership { raft: self.clone(), term });
                    }
                    // This server may still lead, so no change of the status need follow.
                    Err(Error::NotApplied(Rejection::Timeout)) => continue,
                    // The server no longer leads, or cannot be read. Wait for its next change.
                    _ => {}
                }
            }

            // `self` keeps the senders alive, so neither fails.
            tokio::select! {
                _ = status.changed() => {}
                _ = state.changed() => {}
            }
        }
    }
}

impl<A: Replicated> Leadership<A> {
    /// The term, which is higher than that of every earlier leader.
    #[must_use]
    pub const fn term(&self) -> Term {
        self.term
    }

    /// Like [`Raft::write`], but the command applies only in an entry of this term. So it never follows a write of a
    /// later leader.
    ///
    /// # Errors
    /// Those of [`Raft::write`]. After the term has ended, the command is refused as
    /// [`LeadershipLost`](raft_core::error::Refusal::LeadershipLost).
    pub fn write(&self, command: A::Command) -> impl Future<Output = Result<A::Reply, Error>> + Send + use<A> {
        self.raft.write_in(Some(self.term), command, |_, reply| reply)
    }

    /// Like [`write`](Self::write), but also returns the command's position, as [`Raft::write_with_position`] does.
    pub fn write_with_position(
        &self,
        command: A::Command,
    ) -> impl Future<Output = Result<(LogPosition, A::Reply), Error>> + Send + use<A> {
        self.raft.write_in(Some(self.term), command, |position, reply| (position, reply))
    }

    /// Waits until this server detects that it no longer leads in this term. A leader that is cut off from the majority
    /// detects it within two election timeouts.
    pub async fn lost(&self) {
        // A stopped server has no status, so this does not fail.
        drop(self.raft.status().wait_for(|status| led_term(status.as_ref()) != Some(self.term)).await);
    }
}

/// The term in which the server leads. `None` if it is no leader, has halted, or has no status.
fn led_term(status: Option<&Status>) -> Option<Term> {
    status.filter(|status| status.role == RoleName::Leader && status.fault.is_none()).map(|status| status.term)
}

impl<A> fmt::Debug for Leadership<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leadership").field("raft", &self.raft).field("term", &self.term).finish()
    }
}
