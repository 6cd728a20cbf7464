//! Changes of a part of a value, for [`Operation::Edit`](super::Operation::Edit).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{StoreError, TEXT_BYTES_MAX};

/// A change of the [text](super::Value::text) of a value. The result is of type bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Edit {
    /// Adds bytes at the end.
    Append(Bytes),
    /// Replaces bytes. A text that is too short is filled with zeros.
    Overwrite {
        /// The position of the first byte.
        offset: u64,
        /// The new bytes.
        bytes: Bytes,
    },
}

impl Edit {
    /// `text` is `None` for a missing key.
    pub(crate) fn apply(&self, text: Option<&[u8]>) -> Result<Vec<u8>, StoreError> {
        let text = text.unwrap_or_default();
        match self {
            Self::Append(bytes) => overwrite(text, text.len(), bytes),
            Self::Overwrite { offset, bytes } => overwrite(text, usize::try_from(*offset).unwrap_or(usize::MAX), bytes),
        }
    }

    pub(super) fn bytes(&self) -> &Bytes {
        let (Self::Append(bytes) | Self::Overwrite { bytes, .. }) = self;
        bytes
    }
}

fn overwrite(text: &[u8], offset: usize, bytes: &[u8]) -> Result<Vec<u8>, StoreError> {
    let end = offset.checked_add(bytes.len()).filter(|end| *end <= TEXT_BYTES_MAX).ok_or(StoreError::TooLarge)?;
    let mut edited = text.to_vec();
    edited.resize(end.max(text.len()), 0);
    edited.splice(offset..end, bytes.iter().copied());
    Ok(edited)
}
