//! The codecs of gRPC messages. Unlike tonic's own codec, they begin with small buffers, because a server has many
//! idle streams. Buffers grow to the size of the message.

use std::marker::PhantomData;

use bytes::{Buf, Bytes};
use prost::Message;
use tonic::{
    Status,
    codec::{BufferSettings, DecodeBuf, Decoder, EncodeBuf, Encoder},
};
use tonic_prost::{ProstCodec, ProstDecoder};

/// Initial size of the buffers for sent and received messages.
const INITIAL_BUFFER_BYTES: usize = 128;
/// Messages that are ready to be sent are combined into one chunk until it has this size.
const COMBINED_BYTES_MAX: usize = 32 << 10;

fn buffer_settings() -> BufferSettings {
    BufferSettings::new(INITIAL_BUFFER_BYTES, COMBINED_BYTES_MAX)
}

#[derive(Debug)]
pub struct Codec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> tonic::codec::Codec for Codec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = MessageEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        MessageEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<T, U>::raw_decoder(buffer_settings())
    }
}

#[derive(Debug)]
pub struct MessageEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for MessageEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buf: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buf.reserve(message.encoded_len());
        message.encode(buf).map_err(|e| Status::internal(e.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}

/// A message for [`UntypedCodec`]: a function that writes it into tonic's buffer.
pub type Outgoing = Box<dyn FnOnce(&mut EncodeBuf<'_>) + Send + Sync>;

pub fn outgoing(message: impl Message + 'static) -> Outgoing {
    Box::new(move |buf| {
        buf.reserve(message.encoded_len());
        message.encode_raw(buf);
    })
}

/// A codec for all types of messages. It receives bytes, see [`decode`]. tonic's code is compiled once for each codec,
/// so with this one, all methods share one copy.
#[derive(Clone, Copy, Debug)]
pub struct UntypedCodec;

impl tonic::codec::Codec for UntypedCodec {
    type Encode = Outgoing;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for UntypedCodec {
    type Item = Outgoing;
    type Error = Status;

    fn encode(&mut self, write: Outgoing, buf: &mut EncodeBuf<'_>) -> Result<(), Status> {
        write(buf);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}

impl Decoder for UntypedCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buf.copy_to_bytes(buf.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}

/// Decodes a message from [`UntypedCodec`]. Fails with the same error as [`Codec`].
pub fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|e| Status::internal(e.to_string()))
}
