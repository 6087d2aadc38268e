//! A stream of a connection, joined to a TCP connection or to standard input and output.

use quinn::{Connection, ReadError, RecvStream, SendStream, StoppedError, WriteError};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::Failure;

/// The first byte of a stream. Without one the listener would not learn of a stream in which it sends first.
const OPEN: u8 = 1;
/// The error code of a stream whose TCP connection the listener could not open, and of one that has failed later.
const TARGET_UNREACHABLE: u32 = 1;
const ABORTED: u32 = 2;
const BUFFER_LEN: usize = 64 << 10;

#[derive(Debug)]
pub struct Stream {
    send: SendStream,
    receive: RecvStream,
}

impl Stream {
    pub async fn open(connection: &Connection) -> Result<Self, Failure> {
        let (mut send, receive) = connection.open_bi().await?;
        send.write_all(&[OPEN]).await.map_err(write_failure)?;
        Ok(Self { send, receive })
    }

    pub async fn accept(connection: &Connection) -> Result<Self, Failure> {
        let (send, mut receive) = connection.accept_bi().await?;
        // The byte has arrived, unless the dialler has reset the stream; the next read reports that again.
        let _ = receive.read_exact(&mut [0]).await;
        Ok(Self { send, receive })
    }

    /// Reports to the dialler that the listener's target is unreachable.
    pub fn refuse(mut self) {
        self.abort(TARGET_UNREACHABLE);
    }

    fn abort(&mut self, code: u32) {
        // Either direction may have ended already.
        let _ = self.send.reset(code.into());
        let _ = self.receive.stop(code.into());
    }

    /// Copies in both directions until both have ended. `output` is shut down and dropped when its direction ends. With
    /// `ends_with_output`, the rest of `input` is not awaited then.
    pub async fn carry(
        mut self,
        mut input: impl AsyncRead + Unpin,
        mut output: impl AsyncWrite + Unpin,
        ends_with_output: bool,
    ) -> Result<(), Failure> {
        let Self { send, receive } = &mut self;
        let outward = async {
            let mut buffer = vec![0; BUFFER_LEN];
            while let length @ 1.. = input.read(&mut buffer).await? {
                send.write_all(&buffer[..length]).await.map_err(write_failure)?;
            }
            finish(send).await
        };
        let inward = async move {
            let mut buffer = vec![0; BUFFER_LEN];
            while let Some(length) = receive.read(&mut buffer).await.map_err(read_failure)? {
                output.write_all(&buffer[..length]).await?;
                output.flush().await?;
            }
            Ok::<_, Failure>(output.shutdown().await?)
        };
        let result = if ends_with_output {
            tokio::select! {
                result = inward => result,
                Err(failure) = outward => Err(failure),
            }
        } else {
            tokio::try_join!(outward, inward).map(drop)
        };
        // Otherwise the other end would take the part that it has for the whole.
        result.inspect_err(|_| self.abort(ABORTED))?;
        if ends_with_output { finish(&mut self.send).await } else { Ok(()) }
    }
}

/// Ends a stream, and waits until the other end has all of it.
async fn finish(send: &mut SendStream) -> Result<(), Failure> {
    // It may have ended, or have been reset.
    let _ = send.finish();
    match send.stopped().await {
        // The other end closes the connection when it has everything, maybe before its last acknowledgement.
        Err(StoppedError::ConnectionLost(error)) => match error.into() {
            Failure::Closed => Ok(()),
            failure => Err(failure),
        },
        _ => Ok(()),
    }
}

fn failure_of(code: quinn::VarInt) -> Failure {
    if code == TARGET_UNREACHABLE.into() { Failure::TargetUnreachable } else { Failure::Closed }
}

fn read_failure(error: ReadError) -> Failure {
    match error {
        ReadError::Reset(code) => failure_of(code),
        ReadError::ConnectionLost(error) => error.into(),
        other => Failure::Io(other.into()),
    }
}

fn write_failure(error: WriteError) -> Failure {
    match error {
        WriteError::Stopped(code) => failure_of(code),
        WriteError::ConnectionLost(error) => error.into(),
        other => Failure::Io(other.into()),
    }
}
