//! Receives and sends the messages of one call, in protobuf or in JSON.
//!
//! The services see only a `Call`, so the same code serves gRPC (`grpc.rs`) and the JSON gateway (`gateway.rs`). This
//! file decodes the requests and encodes the responses. It counts both towards the memory budget of all clients
//! (`connection.rs`).

use std::rc::Rc;

use bytes::Buf;
use tonic::Status;

use super::connection::{Connection, Payload, Reservation};
use super::gateway::{JsonInput, JsonOutput};
use super::grpc::{GrpcInput, GrpcOutput};
use super::json::Json;
use super::{error, gateway, grpc, on_other_thread_if};

/// The two directions of one call.
pub(super) struct Call {
    pub(super) input: Input,
    pub(super) output: Output,
}

/// The requests of a call.
pub(super) enum Input {
    Grpc(GrpcInput),
    Json(JsonInput),
}

/// The responses of a call.
pub(super) enum Output {
    Grpc(GrpcOutput),
    Json(JsonOutput),
}

/// A request or a response, which has an encoding in both formats.
pub(super) trait Wire: prost::Message + Json + 'static {}

impl<M: prost::Message + Json + 'static> Wire for M {}

impl Input {
    /// Returns the next request, or `None` after the last one. Dropping the future loses nothing.
    pub(super) async fn next<Q: Wire>(&mut self) -> Result<Option<Q>, Status> {
        match self {
            Self::Grpc(input) => {
                let Some(bytes) = input.next().await? else { return Ok(None) };
                let (request, _fields) = decode(bytes)?;
                Ok(Some(request))
            }
            Self::Json(input) => input.next(),
        }
    }

    /// Prepares for any number of requests: a task receives them while the call is busy. The gateway needs none,
    /// because it has read the whole body already.
    pub(super) fn read_ahead(&mut self) {
        if let Self::Grpc(input) = self {
            input.read_ahead();
        }
    }

    /// Returns the request of a call that has only one. Its bytes stay reserved until the call ends, and its decoded
    /// fields count in `memory`.
    pub(super) async fn only<Q: Wire>(&mut self, memory: &Reservation) -> Result<Q, Status> {
        match self {
            Self::Grpc(input) => {
                let bytes = input.next().await?.ok_or_else(|| Status::invalid_argument("the call has no request"))?;
                input.discard_rest();
                let (request, fields) = decode(bytes)?;
                memory.grow(fields * FIELD_BYTES)?;
                Ok(request)
            }
            // An empty body stands for a request without fields. The gateway has reserved the memory already.
            Self::Json(input) => Ok(input.next()?.unwrap_or_default()),
        }
    }
}

impl Output {
    /// Prepares for any number of responses. gRPC sends its headers now, and the gateway switches to one line per
    /// response.
    pub(super) fn begin_stream(&mut self) -> Result<(), Status> {
        match self {
            Self::Grpc(output) => return output.begin(),
            Self::Json(output) => output.is_stream = true,
        }
        Ok(())
    }

    /// Encodes the responses, and sends them together. Waits while the client does not read the earlier ones
    /// (backpressure).
    ///
    /// `memory` is the reservation for the data in the responses. It passes to the encoded bytes, so the budget
    /// cannot refuse responses for which enough is reserved.
    pub(super) async fn send<A: Wire>(
        &mut self,
        responses: impl AsRef<[A]> + Send + 'static,
        memory: &Reservation,
    ) -> Result<(), Status> {
        let length: usize = responses.as_ref().iter().map(|it| grpc::PREFIX_BYTES + it.encoded_len()).sum();
        *self.sent_bytes() = self.sent_bytes().saturating_add(length);
        // Only an estimate for the capacity: base64 needs 4 bytes for 3, and the fields have names.
        let json_length = length / 3 * 4 + 256;
        let (append, capacity): (fn(&A, &mut Vec<u8>), _) = match self {
            Self::Grpc(_) => (grpc::frame, length),
            Self::Json(JsonOutput { is_stream: false, .. }) => (gateway::line, json_length),
            // As in etcd's gateway, each response of a stream is one line of the form `{"result":…}`.
            Self::Json(_) => (gateway::line_of_stream, json_length),
        };
        let encode = move || {
            let mut out = Vec::with_capacity(capacity);
            responses.as_ref().iter().for_each(|response| append(response, &mut out));
            out
        };

        let is_large = length > ENCODED_IN_PLACE_BYTES_MAX;
        if is_large {
            // The responses may have to wait for a thread. They count with at least their encoded size meanwhile.
            memory.grow_to(length)?;
        }
        // This fails only if the encoding panics on the other thread, or if the runtime shuts down.
        let encoded = on_other_thread_if(is_large, encode).await?;

        // The encoded bytes count in the budget until they are sent, so this fails if the budget has no room.
        let payload = Payload::new(memory, encoded)?;
        match self {
            Self::Grpc(output) => output.send(payload).await,
            Self::Json(output) => output.send(payload).await,
        }
    }

    /// The size of the responses so far, in protobuf.
    pub(super) const fn sent_bytes(&mut self) -> &mut usize {
        let (Self::Grpc(GrpcOutput { sent_bytes, .. }) | Self::Json(JsonOutput { sent_bytes, .. })) = self;
        sent_bytes
    }

    /// Waits until the client cancels the call or disconnects, and returns the error for that.
    pub(super) async fn cancelled(&mut self) -> Status {
        match self {
            Self::Grpc(output) => output.reset().await,
            Self::Json(output) => output.closed().await,
        }
        error::cancelled()
    }

    /// Ends the call, and reports its result to the client.
    pub(super) async fn finish(self, result: Result<(), Status>) {
        match (self, result) {
            (Self::Grpc(output), result) => output.finish(result),
            (Self::Json(output), Err(error)) => output.fail(&error).await,
            // A stream that ends without any response would look like a request that has succeeded.
            (Self::Json(output), Ok(())) if output.sent_bytes == 0 => {
                output.fail(&Status::invalid_argument("the call has no request that gets a response")).await;
            }
            // The gateway has no final status. Dropping the output ends the body.
            (Self::Json(_), Ok(())) => {}
        }
    }
}

/// Reserves the memory of a call without its messages: its task, its headers and its stream.
pub(super) fn reserve_call(connection: &Rc<Connection>) -> Result<Reservation, Status> {
    let memory = connection.reservation();
    memory.grow(CALL_BYTES).map(|()| memory)
}

/// Decodes a request in protobuf. Also returns an upper bound of the number of its fields.
fn decode<Q: Wire>(bytes: bytes::Bytes) -> Result<(Q, usize), Status> {
    let mut input = LimitedInput { bytes, steps: 0 };
    let decoded = Q::decode(&mut input);
    // This check comes first: an input that was cut off causes a misleading error, or an incomplete request.
    if input.steps > 2 * FIELDS_MAX {
        return Err(error::too_many_operations());
    }
    let request = decoded.map_err(|error| Status::internal(format!("grpc: error unmarshalling request: {error}")))?;
    Ok((request, input.steps / 2))
}

/// The input of the decoder, which ends early after too many fields. An empty field has two bytes but can decode to
/// hundreds, so a request of legal size could otherwise fill the memory (fault N5).
struct LimitedInput {
    bytes: bytes::Bytes,
    /// The number of calls of `advance`. A field takes at least two: one for its tag, and one for its value or length.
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
        // Dropping the rest stops the decoder, which checks the remaining length before each item. But it reads a
        // varint near the end byte by byte, without a further check, so the last bytes must stay.
        if self.steps > 2 * FIELDS_MAX && self.bytes.len() > VARINT_BYTES_MAX {
            self.bytes.clear();
        }
    }

    fn copy_to_bytes(&mut self, count: usize) -> bytes::Bytes {
        self.bytes.split_to(count)
    }
}

/// The most fields in a request. That is enough for a transaction with the most plain puts that the store accepts.
pub(super) const FIELDS_MAX: usize = 16 << 10;

/// The most memory of a decoded field, without its bytes. An operation of a transaction is the largest element of a
/// list.
pub(super) const FIELD_BYTES: usize = size_of::<super::messages::RequestOp>();

/// A varint of protobuf has 7 bits per byte, so 64 bits need 10 bytes.
const VARINT_BYTES_MAX: usize = 10;

/// An estimate of the memory of a call without its messages.
const CALL_BYTES: usize = 4 << 10;

/// Larger responses are encoded on another thread, so that they delay no other client. This size takes about a
/// millisecond in JSON.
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
