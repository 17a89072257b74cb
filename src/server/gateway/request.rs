//! Converts request bodies from JSON to gRPC messages, and HTTP headers to metadata.

use std::{fmt, mem, sync::Arc};

use actd_kit::web::clients::{HeldMemory, SMALL_BYTES};
use bytes::{Bytes, BytesMut};
use futures_util::{Stream, stream};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use http_body::Body;
use http_body_util::BodyExt;
use prost_reflect::MessageDescriptor;
use tokio::sync::Semaphore;
use tonic::Status;

use super::json_reader;
use crate::api::headers::FORWARDED_FOR;

/// Length of the head of each gRPC message: a flag of 1 byte, and the length of the message in 4 bytes.
pub const HEAD_BYTES: usize = 5;
pub(crate) const EMPTY_MESSAGE: Bytes = Bytes::from_static(&[0; HEAD_BYTES]);

/// Headers with this prefix are converted to metadata. The prefix is removed.
const METADATA_PREFIX: &str = "grpc-metadata-";
const TIMEOUT_HEADER: &str = "grpc-timeout";

/// Longer JSON is converted on another thread, because it would delay the other requests of this thread by
/// milliseconds.
const SHORT_JSON_BYTES: usize = 64 << 10;

thread_local! {
    /// Each runtime converts one long object at a time. The other requests wait in their tasks, where their memory is
    /// counted.
    static LONG_JSON_PERMIT: Arc<Semaphore> = Arc::new(Semaphore::new(1));
}

/// Converts the headers of an HTTP request to the metadata of a gRPC call.
pub fn metadata(headers: &HeaderMap) -> Result<HeaderMap, Status> {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let name = match name.as_str().strip_prefix(METADATA_PREFIX) {
            // Ignore headers of the gRPC protocol, because the gRPC library sets them itself. Also ignore this way to
            // set X-Forwarded-For, because proxies do not check it.
            Some(name) if name.starts_with("grpc-") || name == FORWARDED_FOR.as_str() => continue,
            Some(name) => HeaderName::try_from(name).ok(),
            None => {
                let is_passed_on = *name == header::AUTHORIZATION || *name == FORWARDED_FOR || *name == TIMEOUT_HEADER;
                is_passed_on.then(|| name.clone())
            }
        };
        if let Some(name) = name {
            metadata.append(name, value.clone());
        }
    }
    match metadata.get(TIMEOUT_HEADER) {
        Some(timeout) if !is_timeout(timeout) => {
            let timeout = String::from_utf8_lossy(timeout.as_bytes());
            Err(Status::invalid_argument(format!("invalid grpc-timeout: {timeout}")))
        }
        _ => Ok(metadata),
    }
}

/// Returns whether `value` is a valid gRPC timeout: up to eight digits and a unit.
fn is_timeout(value: &HeaderValue) -> bool {
    let Some((unit, digits)) = value.as_bytes().split_last() else { return false };
    b"HMSmun".contains(unit) && (1..=8).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit)
}

/// Converts each JSON object of `body` to a gRPC message of the type `message_type`, as soon as the object is complete.
/// `memory` counts the JSON that is not converted yet.
pub fn messages<B>(
    body: B,
    message_type: MessageDescriptor,
    json_bytes_max: usize,
    memory: HeldMemory,
) -> impl Stream<Item = Result<Bytes, Status>> + Send
where
    B: Body<Data = Bytes> + Unpin + Send,
    B::Error: fmt::Display,
{
    let objects = ObjectSplitter { json_bytes_max, ..ObjectSplitter::default() };
    let state = (body, objects, memory, message_type);
    stream::try_unfold(state, |(mut body, mut objects, memory, message_type)| async move {
        loop {
            let next = objects.next()?;
            memory.resize(objects.pending.capacity() + next.as_ref().map_or(0, BytesMut::len));
            if let Some(json) = next {
                let is_small = json.len() <= SMALL_BYTES;
                let message = if json.len() <= SHORT_JSON_BYTES {
                    encode(&message_type, &json)?
                } else {
                    encode_on_other_thread(message_type.clone(), json).await?
                };
                if !is_small {
                    // The rest shares its buffer with the object, and would keep it as long as the stream is idle.
                    objects.pending = BytesMut::from(&objects.pending[..]);
                }
                memory.resize(objects.pending.capacity());
                return Ok(Some((message, (body, objects, memory, message_type))));
            }
            match body.frame().await {
                Some(Ok(frame)) => objects.pending.extend_from_slice(&frame.into_data().unwrap_or_default()),
                // The client has disconnected. The gRPC handlers recognize this by the status `Cancelled`.
                Some(Err(e)) => return Err(Status::cancelled(e.to_string())),
                None if objects.pending.is_empty() => return Ok(None),
                None => return Err(Status::invalid_argument("invalid JSON: the request body ends too early")),
            }
        }
    })
}

/// Splits a request body into its JSON objects, which can be separated by white space.
#[derive(Default)]
struct ObjectSplitter {
    pending: BytesMut,
    /// Number of bytes in `pending` that have been searched for the end of the first object.
    searched_bytes: usize,
    /// Number of objects and lists that are open at the position `searched_bytes`.
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
    json_bytes_max: usize,
}

impl ObjectSplitter {
    /// Returns the next object, or `None` if it has not arrived completely.
    fn next(&mut self) -> Result<Option<BytesMut>, Status> {
        if self.searched_bytes == 0 {
            let spaces = self.pending.iter().take_while(|byte| byte.is_ascii_whitespace()).count();
            drop(self.pending.split_to(spaces));
            if self.pending.first().is_some_and(|byte| *byte != b'{') {
                return Err(Status::invalid_argument("invalid JSON: the request body is not an object"));
            }
        }
        let json = &self.pending[..self.pending.len().min(self.json_bytes_max)];
        while self.searched_bytes < json.len() {
            let rest = &json[self.searched_bytes..];
            if mem::take(&mut self.is_escaped) {
                self.searched_bytes += 1;
                continue;
            }
            let found = if self.is_in_string {
                rest.iter().position(|byte| matches!(byte, b'"' | b'\\'))
            } else {
                rest.iter().position(|byte| matches!(byte, b'"' | b'{' | b'}' | b'[' | b']'))
            };
            self.searched_bytes += found.map_or(rest.len(), |position| position + 1);
            match found.map(|position| rest[position]) {
                None => {}
                Some(b'\\') => self.is_escaped = true,
                Some(b'"') => self.is_in_string = !self.is_in_string,
                Some(b'{' | b'[') => self.depth += 1,
                Some(_) => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        return Ok(Some(self.pending.split_to(mem::take(&mut self.searched_bytes))));
                    }
                }
            }
        }
        if self.pending.len() > self.json_bytes_max {
            let text = format!("the JSON of the request is longer than {} bytes", self.json_bytes_max);
            return Err(Status::resource_exhausted(text));
        }
        Ok(None)
    }
}

async fn encode_on_other_thread(message_type: MessageDescriptor, json: BytesMut) -> Result<Bytes, Status> {
    let permit = LONG_JSON_PERMIT.with(Arc::clone).acquire_owned().await;
    let convert = move || {
        let _permit = permit;
        encode(&message_type, &json)
    };
    tokio::task::spawn_blocking(convert).await.map_err(|e| Status::internal(e.to_string()))?
}

/// Converts a JSON object to a gRPC message with its head.
fn encode(message_type: &MessageDescriptor, json: &[u8]) -> Result<Bytes, Status> {
    let mut encoded = vec![0; HEAD_BYTES];
    json_reader::encode(message_type, json, &mut encoded)
        .map_err(|e| Status::invalid_argument(format!("invalid JSON: {e}")))?;
    let length = u32::try_from(encoded.len() - HEAD_BYTES).map_err(|e| Status::resource_exhausted(e.to_string()))?;
    encoded[1..HEAD_BYTES].copy_from_slice(&length.to_be_bytes());
    Ok(encoded.into())
}
