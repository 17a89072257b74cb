//! The KV service. [`Keys`](crate::node::Keys) does all the work, and this module encodes its [`Answer`]s.

use actd_client::pb::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RangeStreamResponse,
    TxnRequest, TxnResponse,
};
use actd_kit::actor::ReadKind;
use actd_store::request::stages::{self, Stage};
use futures_util::{Stream, StreamExt, stream};
use prost::Message;
use tonic::{Request, Response, Status};

use super::{
    Handler,
    body::{self, Encoded},
    status,
};
use crate::node::{Answer, List, WholeMemory};

/// The stream type of responses whose body comes from [`body::response`]. The stream itself is empty and never read.
pub(crate) type PlaceholderStream<T> = tokio_stream::Empty<Result<T, Status>>;

impl Handler {
    pub(super) async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        Ok(Response::new(self.node.keys.put(&self.caller(&request), request.into_inner()).await?))
    }

    pub(super) async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let answer = self.node.keys.delete_range(&self.caller(&request), request.into_inner()).await?;
        self.one_message(answer).await
    }

    pub(super) async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let answer = self.node.keys.txn(&self.caller(&request), request.into_inner()).await?;
        self.one_message(answer).await
    }

    pub(super) async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let answer = self.node.keys.range(&self.caller(&request), &request.into_inner()).await?;
        self.one_message(answer).await
    }

    pub(super) async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<PlaceholderStream<RangeStreamResponse>>, Status> {
        let compress = body::is_compressed(&request);
        let to_message = |rows| RangeStreamResponse { range_response: Some(rows) };
        let encode = move |rows| {
            let mut encoded = Encoded::default();
            encoded.push_message(&to_message(rows), compress).map(|()| encoded)
        };
        let once = |encoded| tokio_stream::once(Ok(encoded)).boxed();
        let messages = match self.node.keys.range_stream(&self.caller(&request), &request.into_inner()).await? {
            Answer::Short(rows) => once(encode(rows)?.counted_for(&self.client)),
            Answer::Whole(rows, memory) => once(self.encode_whole(to_message(rows), memory).await?),
            Answer::Chunks(list) => encode_chunks(list, encode).boxed(),
        };
        Ok(body::response(tokio_stream::empty(), messages))
    }

    async fn one_message<T: Message + Default + 'static>(&self, answer: Answer<T>) -> Result<Response<T>, Status> {
        match answer {
            Answer::Short(response) => Ok(Response::new(response)),
            Answer::Whole(response, memory) => {
                let encoded = Box::pin(self.encode_whole(response, memory)).await?;
                Ok(body::response(T::default(), tokio_stream::once(Ok(encoded))))
            }
            Answer::Chunks(list) => {
                let mut head = Encoded::default();
                head.push_head(list.message_bytes().expect("only a stream has no length"))?;
                let encode = move |rows: RangeResponse| {
                    let mut encoded = std::mem::take(&mut head);
                    rows.encode_raw(&mut encoded);
                    Ok(encoded)
                };
                Ok(body::response(T::default(), encode_chunks(list, encode)))
            }
        }
    }

    /// Encodes a long response on the reader, because that would block the connection's thread.
    async fn encode_whole(&self, response: impl Message + 'static, memory: WholeMemory) -> Result<Encoded, Status> {
        let limits = self.node.local.limits();
        let encode = move || (Encoded::of(&response), memory);
        let (encoded, memory) = stages::during(Stage::Read, limits.reader.queue(ReadKind::List).run(encode))
            .await
            .map_err(status::internal)?;
        let encoded = encoded?;
        let WholeMemory { mut permit, reservation } = memory;
        drop(reservation);
        permit.shrink_to(encoded.len());
        let claim = self.client.claim(&limits.whole_answers, permit.bytes());
        Ok(encoded.holding((permit, claim)))
    }
}

fn encode_chunks(
    list: Box<List>,
    mut encode: impl FnMut(RangeResponse) -> Result<Encoded, Status>,
) -> impl Stream<Item = Result<Encoded, Status>> {
    stream::try_unfold(list, List::next).map(move |chunk| {
        let chunk = chunk?;
        Ok(encode(chunk.rows)?.holding(chunk.permits))
    })
}
