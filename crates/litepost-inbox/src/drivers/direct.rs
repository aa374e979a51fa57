//! Proves that a connection ends at one server process and not at a pooler.
//!
//! Called before a claim is prepared. A server announces its process id at login, for cancel requests; a pooler announces an id of its own.
//! The driver reveals the id only by writing a cancel request. Invariant: that request goes into memory, never to a socket.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};
use tokio_postgres::{Client, Error};

/// Whether the process that runs the client's statements is the one that it logged in to.
pub(super) async fn is_direct(client: &Client) -> Result<bool, Error> {
    // The driver reveals the process id from the login only in a cancel request. The recorder stands in for both the
    // socket and TLS, so that request is never sent.
    let recorder = RecordingStream::default();
    client.cancel_token().cancel_query_raw(recorder.clone(), recorder.clone()).await?;
    let cancel_request = recorder.0.lock().clone();

    let serving_pid: i32 = client.query_typed_one("SELECT pg_catalog.pg_backend_pid()", &[]).await?.try_get(0)?;
    // The request ends with the process id and a key, four bytes each.
    Ok(cancel_request.last_chunk::<8>().is_some_and(|end| end[..4] == serving_pid.to_be_bytes()))
}

/// A stream that records what is written and agrees to TLS.
#[derive(Clone, Default)]
struct RecordingStream(Arc<Mutex<Vec<u8>>>);

impl AsyncRead for RecordingStream {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // A server answers `S` to accept a request for TLS.
        buffer.put_slice(b"S");
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for RecordingStream {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.0.lock().extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl TlsStream for RecordingStream {
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

impl TlsConnect<Self> for RecordingStream {
    type Stream = Self;
    type Error = Infallible;
    type Future = Ready<Result<Self, Infallible>>;

    fn connect(self, stream: Self) -> Self::Future {
        ready(Ok(stream))
    }
}
