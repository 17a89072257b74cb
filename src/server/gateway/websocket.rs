//! Handles a gateway call over a WebSocket. The client's messages form the request body. Each line of the response is
//! sent as a message.

use std::{
    convert::Infallible,
    pin::pin,
    time::{Duration, Instant},
};

use actd_kit::web::{clients::attach, text_error};
use bytes::Buf;
use futures_util::{Sink, SinkExt, StreamExt};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Error, Message,
        handshake::derive_accept_key,
        protocol::{
            CloseFrame, Role, WebSocketConfig,
            frame::{
                self,
                coding::{CloseCode, Data, OpCode},
            },
        },
    },
};
use tonic::{Status, body::Body};

use crate::{
    api::{Routes, Sent, headers::FORWARDED_FOR},
    connection::{Connection, HeldBody, hold_response},
};

/// The only version of the WebSocket protocol.
const VERSION: &str = "13";
const READ_BUFFER_BYTES: usize = 8 << 10;
/// Frames are small, because the WebSocket library keeps a buffer of the largest size that it has sent.
const FRAME_BYTES_MAX: usize = 32 << 10;
/// Time limit for the client to confirm the close. Closing the socket earlier could lose data that the client has not
/// received yet.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn is_upgrade(request: &Request<()>) -> bool {
    let lists = |name, word: &str| {
        let values = request.headers().get_all(name).iter().filter_map(|value| value.to_str().ok());
        values.flat_map(|value| value.split(',')).any(|item| item.trim().eq_ignore_ascii_case(word))
    };
    lists(header::CONNECTION, "upgrade") && lists(header::UPGRADE, "websocket")
}

/// Turns the connection of `request` into a WebSocket and handles one call.
pub(crate) fn accept(routes: Routes, path: String, request: &mut Request<()>) -> Response<Body> {
    let headers = request.headers();
    let version = headers.get(header::SEC_WEBSOCKET_VERSION);
    let key = headers.get(header::SEC_WEBSOCKET_KEY).filter(|_| request.method() == Method::GET);
    // Only HTTP/1.1 requests have this extension.
    let connection = request.extensions().get::<Connection>().cloned();
    let is_supported = version.is_some_and(|version| version == VERSION);
    let (Some(key), Some(connection)) = (key.filter(|_| is_supported), connection) else {
        let mut response = text_error(StatusCode::BAD_REQUEST, "Bad Request");
        response.headers_mut().insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static(VERSION));
        return response.map(Body::new);
    };
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let accept = HeaderValue::try_from(derive_accept_key(key.as_bytes())).expect("base64 is a valid header");
    response.headers_mut().extend([
        (header::CONNECTION, HeaderValue::from_static("Upgrade")),
        (header::UPGRADE, HeaderValue::from_static("websocket")),
        (header::SEC_WEBSOCKET_ACCEPT, accept),
    ]);
    let protocol = headers.get(header::SEC_WEBSOCKET_PROTOCOL);
    if protocol.is_some_and(|protocol| protocol.as_bytes().starts_with(b"Bearer")) {
        response.headers_mut().insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
    }

    let authorization = authorization(headers).map(|token| (header::AUTHORIZATION, token));
    // Without a valid token, this header names the owner of the call.
    let senders = headers.get_all(FORWARDED_FOR).iter().map(|sender| (FORWARDED_FOR, sender.clone()));
    let headers = HeaderMap::from_iter(authorization.into_iter().chain(senders));
    let upgrade = hyper::upgrade::on(request);
    let client = routes.handler().client.clone();
    // The call of the HTTP library has ended, but the connection is not idle.
    let call = client.begin_call();
    let task = tokio::spawn(async move {
        let _call = call;
        match upgrade.await {
            Ok(socket) => serve(socket, &connection, &routes, &path, &headers).await,
            Err(e) => tracing::debug!("cannot open a WebSocket: {e}"),
        }
    });
    client.add_task(task.abort_handle());
    response
}

/// Returns the client's auth token. A web page cannot set headers for a WebSocket, so it sends the token in the list of
/// protocols or in a cookie.
fn authorization(headers: &HeaderMap) -> Option<HeaderValue> {
    let text = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let cookie =
        text(header::COOKIE).and_then(|text| text.split(';').find_map(|pair| pair.trim().strip_prefix("token=")));
    let protocol = || text(header::SEC_WEBSOCKET_PROTOCOL)?.split_once("Bearer,").map(|(_, token)| token.trim());
    HeaderValue::try_from(format!("Bearer {}", cookie.or_else(protocol)?)).ok()
}

async fn serve(socket: Upgraded, connection: &Connection, routes: &Routes, path: &str, headers: &HeaderMap) {
    let message_bytes_max = Some(super::json_bytes_max(routes));
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .write_buffer_size(0)
        .max_message_size(message_bytes_max)
        .max_frame_size(message_bytes_max);
    let socket = WebSocketStream::from_raw_socket(TokioIo::new(socket), Role::Server, Some(config)).await;
    let (mut to_client, mut from_client) = socket.split();

    let (requests, body) = mpsc::channel::<Result<_, Infallible>>(1);
    let mut receive = pin!(async {
        connection.begin_message();
        while let Some(message) = from_client.next().await {
            let json = match message? {
                Message::Text(json) => json.into(),
                Message::Binary(json) => json,
                _ => continue,
            };
            connection.begin_message();
            let memory = connection.client().hold_request(json.len());
            // Ignore errors of `send`. They mean that the call takes no more requests, but the client may still wait
            // for the response.
            let _ = requests.send(Ok(Frame::data(attach(json, memory)))).await;
        }
        Ok::<_, Error>(())
    });
    let respond = async {
        let body = StreamBody::new(ReceiverStream::new(body));
        let response = super::call(routes, path, &Method::POST, headers, body, Sent::at(Instant::now())).await;
        send_lines(hold_response(connection.client(), response).into_body(), &mut to_client).await
    };
    let (code, error) = tokio::select! {
        received = &mut receive => match received {
            Ok(()) => return,
            Err(e @ Error::Capacity(_)) => (CloseCode::Size, Some(e)),
            Err(e) => (CloseCode::Protocol, Some(e)),
        },
        sent = respond => (if sent.is_ok() { CloseCode::Normal } else { CloseCode::Error }, None),
    };
    let reason = error.as_ref().map(Error::to_string).unwrap_or_default().into();
    let _ = to_client.send(Message::Close(Some(CloseFrame { code, reason }))).await;
    if error.is_none() {
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, receive).await;
    }
}

/// Sends each line as a message. A long line is sent in several frames while it arrives.
async fn send_lines(
    mut body: HeldBody,
    to_client: &mut (impl Sink<Message, Error = Error> + Unpin),
) -> Result<(), Status> {
    let mut is_continued = false;
    loop {
        let frame = body.frame().await.transpose()?;
        let is_complete = frame.is_none();
        let mut data = frame.and_then(|frame| frame.into_data().ok()).unwrap_or_default();
        while !data.is_empty() || (is_complete && is_continued) {
            let line_end = data.iter().take(FRAME_BYTES_MAX).position(|byte| *byte == b'\n');
            let line = data.split_to(line_end.unwrap_or(data.len().min(FRAME_BYTES_MAX)));
            data.advance(usize::from(line_end.is_some()));
            let is_final = is_complete || line_end.is_some();
            let code = if is_continued { Data::Continue } else { Data::Text };
            let frame = frame::Frame::message(line, OpCode::Data(code), is_final);
            to_client.send(Message::Frame(frame)).await.map_err(|e| Status::cancelled(e.to_string()))?;
            is_continued = !is_final;
        }
        if is_complete {
            return Ok(());
        }
    }
}
