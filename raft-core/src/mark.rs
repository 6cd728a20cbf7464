//! The macro `mark!(Name)`, which counts how often a subtle branch is taken (`marks.rs`).
//!
//! The simulator uses the counts to check that its runs still reach these branches. Without the feature `marks`, the
//! macro expands to nothing.

#[cfg(feature = "marks")]
#[doc(hidden)]
#[macro_export]
macro_rules! mark {
    ($name:ident) => {
        $crate::internals::marks::hit($crate::internals::marks::Mark::$name)
    };
}

#[cfg(not(feature = "marks"))]
#[doc(hidden)]
#[macro_export]
macro_rules! mark {
    ($name:ident) => {};
}
