//! The messages of one call, in protobuf or in JSON.

use std::rc::Rc;

use bytes::Buf;
use tonic::Status;

use super::connection::{Connection, Payload, Reservation};
use super::gateway::{JsonInput, JsonOutput};
use super::grpc::{GrpcInput, GrpcOutput};
use super::json::Json;
use super::{error, gateway, grpc, on_other_thread_if};

pub(super) struct Call {
    pub(super) input: Input,
    pub(super) output: Output,
}

pub(super) enum Input {
    Grpc(GrpcInput),
    Json(JsonInput),
}

pub(super) enum Output {
    Grpc(GrpcOutput),
    Json(JsonOutput),
}

/// A request or a response.
pub(super) trait Wire: prost::Message + Json + 'static {}

impl<M: prost::Message + Json + 'static> Wire for M {}

impl Input {
    /// Returns `None` after the last request. Dropping the future loses nothing.
    pub(super) async fn next<Q: Wire>(&mut self) -> Result<Option<Q>, Status> {
        match self {
            Self::Grpc(input) => Ok(input.next().await?.map(decode).transpose()?.map(|(request, _)| request)),
            Self::Json(input) => input.next(),
        }
    }

    /// Announces that any number of requests follow.
    pub(super) fn read_ahead(&mut self) {
        if let Self::Grpc(input) = self {
            input.read_ahead();
        }
    }

    /// The request of a call that has only one. Its bytes stay reserved until the call ends, and its decoded fields count in `memory`.
    pub(super) async fn only<Q: Wire>(&mut self, memory: &Reservation) -> Result<Q, Status> {
        match self {
            Self::Grpc(input) => {
                let bytes = input.next().await?.ok_or_else(|| Status::invalid_argument("the call has no request"))?;
                input.discard_rest();
                let (request, fields) = decode(bytes)?;
                memory.grow(fields * FIELD_BYTES).map(|()| request)
            }
            Self::Json(input) => Ok(input.next()?.unwrap_or_default()),
        }
    }
}

impl Output {
    /// Announces that any number of responses follow.
    pub(super) fn begin_stream(&mut self) -> Result<(), Status> {
        match self {
            Self::Grpc(output) => return output.begin(),
            Self::Json(output) => output.is_stream = true,
        }
        Ok(())
    }

    /// Waits while the client does not read the earlier responses (backpressure). `memory` is that of the responses, and is released.
    pub(super) async fn send<A: Wire>(
        &mut self,
        responses: impl AsRef<[A]> + Send + 'static,
        memory: &Reservation,
    ) -> Result<(), Status> {
        let length: usize = responses.as_ref().iter().map(|it| grpc::PREFIX_BYTES + it.encoded_len()).sum();
        let json_length = length / 3 * 4 + 256;
        let (append, capacity): (fn(&A, &mut Vec<u8>), _) = match self {
            Self::Grpc(_) => (grpc::frame, length),
            Self::Json(JsonOutput { is_stream: false, .. }) => (gateway::line, json_length),
            Self::Json(_) => (gateway::line_of_stream, json_length),
        };
        let encode = move || {
            let mut out = Vec::with_capacity(capacity);
            responses.as_ref().iter().for_each(|response| append(response, &mut out));
            out
        };
        let is_large = length > ENCODED_IN_PLACE_BYTES_MAX;
        if is_large {
            // It may have to wait for a thread.
            memory.release();
            memory.grow(length)?;
        }
        let encoded = on_other_thread_if(is_large, encode).await?;
        memory.release();
        let payload = Payload::new(&memory.connection, encoded)?;
        match self {
            Self::Grpc(output) => output.send(payload).await,
            Self::Json(output) => output.send(payload).await,
        }
    }

    /// Ends when the client cancels the call, or disconnects.
    pub(super) async fn cancelled(&mut self) -> Status {
        match self {
            Self::Grpc(output) => output.reset().await,
            Self::Json(output) => output.closed().await,
        }
        error::cancelled()
    }

    pub(super) async fn finish(self, result: Result<(), Status>) {
        match (self, result) {
            (Self::Grpc(output), result) => output.finish(result),
            (Self::Json(output), Err(error)) => output.fail(&error).await,
            (Self::Json(_), Ok(())) => {}
        }
    }
}

/// Reserves the memory of a call without its messages: its task, its headers and its stream.
pub(super) fn reserve_call(connection: &Rc<Connection>) -> Result<Reservation, Status> {
    let memory = connection.reservation();
    memory.grow(CALL_BYTES).map(|()| memory)
}

/// Also returns an upper bound of the number of fields.
fn decode<Q: Wire>(bytes: bytes::Bytes) -> Result<(Q, usize), Status> {
    let mut input = LimitedInput { bytes, steps: 0 };
    let request = Q::decode(&mut input);
    if input.steps > 2 * FIELDS_MAX {
        return Err(error::too_many_operations());
    }
    request
        .map(|request| (request, input.steps / 2))
        .map_err(|error| Status::internal(format!("grpc: error unmarshalling request: {error}")))
}

/// Ends early after too many fields, because two bytes can decode to hundreds (fault N5). A field takes two steps or more.
struct LimitedInput {
    bytes: bytes::Bytes,
    steps: usize,
}

impl Buf for LimitedInput {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        self.steps = self.steps.saturating_add(1);
        // The decoder checks the remaining length before each item, but reads a varint near the end byte by byte.
        if self.steps > 2 * FIELDS_MAX && self.bytes.len() > VARINT_BYTES_MAX {
            self.bytes.clear();
        }
    }

    fn copy_to_bytes(&mut self, count: usize) -> bytes::Bytes {
        self.bytes.split_to(count)
    }
}

/// More than the largest valid transaction has.
pub(super) const FIELDS_MAX: usize = 16 << 10;

/// The most memory of a decoded field, without its bytes (fault P8).
pub(super) const FIELD_BYTES: usize = size_of::<super::messages::RequestOp>();

const VARINT_BYTES_MAX: usize = 10;

const CALL_BYTES: usize = 4 << 10;

/// Takes about a millisecond in JSON (fault P4).
const ENCODED_IN_PLACE_BYTES_MAX: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;
    use crate::etcd::messages::TxnRequest;

    const EMPTY_OPERATION: [u8; 2] = [0x12, 0];

    #[test]
    fn n5_a_request_with_very_many_fields_is_not_decoded() {
        assert_eq!(decode::<TxnRequest>(EMPTY_OPERATION.repeat(1000).into()).unwrap().0.success.len(), 1000);
        let mut input = LimitedInput { bytes: EMPTY_OPERATION.repeat(1 << 20).into(), steps: 0 };
        assert!(TxnRequest::decode(&mut input).is_err() && input.steps < 3 * FIELDS_MAX);
        let error = decode::<TxnRequest>(EMPTY_OPERATION.repeat(1 << 20).into()).unwrap_err();
        assert_eq!(error.message(), "etcdserver: too many operations in txn request");
    }

    #[test]
    fn p8_a_request_counts_with_the_memory_of_its_decoded_fields() {
        let (request, fields) = decode::<TxnRequest>(EMPTY_OPERATION.repeat(1000).into()).unwrap();
        assert!(fields * FIELD_BYTES >= size_of_val(&request.success[..]));
    }

    proptest! {
        #[test]
        fn the_input_may_end_at_any_step(
            bytes in prop::collection::vec(prop::sample::select(vec![0, 1, 2, 8, 10, 18, 34, 0x80, 0xff]), 0..40),
            left in 0_usize..12,
        ) {
            let whole = TxnRequest::decode(&bytes[..]).ok();
            let mut input = LimitedInput { bytes: bytes.into(), steps: 2 * FIELDS_MAX - left };
            let limited = TxnRequest::decode(&mut input).ok();
            prop_assert!(input.steps > 2 * FIELDS_MAX || limited == whole);
        }
    }
}
