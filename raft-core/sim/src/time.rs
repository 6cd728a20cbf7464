//! Simulated time, and the seeded random draws that make a run reproducible.

use std::fmt;
use std::ops::{Add, Sub};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

/// A point in simulated time since the beginning of the run, or a duration. In microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Time(pub u64);

/// The random generator of the simulator. It gives the same numbers on every machine and in every version.
pub type Rng = ChaCha8Rng;

impl Time {
    pub(crate) const fn as_duration(self) -> std::time::Duration {
        std::time::Duration::from_micros(self.0)
    }

    /// The beginning of the run, or an empty duration.
    pub const ZERO: Self = Self(0);

    /// Converts microseconds.
    #[must_use]
    pub const fn micros(micros: u64) -> Self {
        Self(micros)
    }

    /// Converts milliseconds.
    #[must_use]
    pub const fn millis(millis: u64) -> Self {
        Self(millis.saturating_mul(1_000))
    }

    /// Converts seconds.
    #[must_use]
    pub const fn secs(secs: u64) -> Self {
        Self(secs.saturating_mul(1_000_000))
    }

    /// Returns the time in seconds.
    #[must_use]
    pub const fn as_secs_f64(self) -> f64 {
        self.0 as f64 / 1e6
    }

    /// Multiplies a duration.
    #[must_use]
    pub const fn times(self, factor: u64) -> Self {
        Self(self.0.saturating_mul(factor))
    }
}

impl Add for Time {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }
}

impl Sub for Time {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0.saturating_sub(other.0))
    }
}

/// Formats the time in seconds, with six digits after the point.
impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}", self.0 / 1_000_000, self.0 % 1_000_000)
    }
}

/// Creates the generator for one part of a run. Each part has its own sequence, so that a change in one part does not
/// affect the others.
#[must_use]
pub fn rng(seed: u64, part: &str) -> Rng {
    let name = part
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
    let mut bytes = [0; 32];
    bytes.copy_from_slice([seed, name, !seed, seed.rotate_left(32) ^ name].map(u64::to_le_bytes).as_flattened());
    Rng::from_seed(bytes)
}

/// Returns `true` with the given probability, in thousandths.
pub fn chance(rng: &mut Rng, permille: u32) -> bool {
    permille > 0 && rng.random_range(0..1000) < permille
}

/// Draws a duration of at least `min`. The time above it is exponentially distributed with this mean, and at most 20
/// times as long.
pub fn exponential(rng: &mut Rng, min: Time, mean: Time) -> Time {
    // 53 random bits as a number greater than 0 and at most 1.
    let uniform = (rng.random_range(0..1_u64 << 53) + 1) as f64 / (1_u64 << 53) as f64;
    let above = (mean.0 as f64 * -uniform.ln()).min(mean.0 as f64 * 20.0);
    min + Time(above as u64)
}

/// Draws a duration between two bounds, both inclusive.
pub fn between(rng: &mut Rng, low: Time, high: Time) -> Time {
    Time(rng.random_range(low.0..=high.0.max(low.0)))
}
