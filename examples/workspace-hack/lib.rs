//! This package has no code. Its manifest explains why it exists.
