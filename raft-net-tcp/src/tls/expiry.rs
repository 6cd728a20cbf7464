//! The end of a certificate's validity, and the warnings about it (fault N15).
//!
//! An open connection outlasts its certificates. So a cluster keeps working after they have expired, until a server
//! restarts and cannot return. The warnings therefore begin early, and advise new files instead of a restart.

use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};

use super::pem::validity_error;
use super::{CLOCK_AHEAD_HINT, date};

/// The period in which a certificate is valid, in seconds since 1970. Ordered by its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Validity {
    pub(super) end: u64,
    start: u64,
}

impl Validity {
    /// Reads the period. `webpki` reveals its bounds only in errors, so the certificate is verified for the first and
    /// for the last possible time. That saves a second parser of certificates.
    pub(super) fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let error_at = |time| validity_error(certificate, UnixTime::since_unix_epoch(time));
        let webpki::Error::CertExpired { not_after, .. } = error_at(Duration::MAX)? else { return None };
        let start = match error_at(Duration::ZERO) {
            Some(webpki::Error::CertNotValidYet { not_before, .. }) => not_before.as_secs(),
            _ => 0,
        };
        Some(Self { start, end: not_after.as_secs() })
    }

    pub(super) const fn has_ended(self, now: u64) -> bool {
        now > self.end
    }

    /// Returns a line about `subject` outside the period, and during its last fifth, at most a week ahead. Tools renew
    /// a certificate after two thirds, so they cause no warning.
    pub(super) fn warning(self, subject: &str, now: u64) -> Option<String> {
        const WEEK: u64 = 7 * 24 * 60 * 60;
        if now < self.start {
            let advice = "check the clocks on this machine and on the one that issued it";
            return Some(format!("{subject} is not valid until {}: {advice}", date(self.start)));
        }
        let notice = (self.end.saturating_sub(self.start) / 5).min(WEEK);
        if now.saturating_add(notice) < self.end {
            return None;
        }
        let end = date(self.end);
        let advice = "replace its files, which needs no restart. Without them, new connections fail";
        Some(if self.has_ended(now) {
            format!("{subject} has expired at {end}: {advice}. {CLOCK_AHEAD_HINT}")
        } else {
            format!("{subject} expires at {end}: {advice}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 60 * 60;

    #[test]
    fn n15_the_warning_begins_in_the_last_fifth_and_at_most_a_week_ahead() {
        for (days, first_day) in [(10, 8), (365, 358)] {
            let validity = Validity { start: DAY, end: (1 + days) * DAY };
            let warning = |now| validity.warning("it", DAY + now);
            assert_eq!(warning(first_day * DAY - 1), None);
            assert!(warning(first_day * DAY).unwrap().starts_with("it expires at 197"));
            assert!(warning(days * DAY + 1).unwrap().starts_with("it has expired at 197"));
        }
    }
}
