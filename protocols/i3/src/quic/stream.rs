//! A QUIC stream that is joined to a TCP connection, or to standard input and output. The *dialler* (`dmux i3 connect`)
//! opens it, and the *listener* (`dmux i3 listen`) accepts it. Each direction has this form, in which a length with its
//! data is a *frame*:
//!
//! ```text
//!  greeting │ n × ( length (4) │ data ) │ 0 (4): the end │ 0 (4): all of the other direction is written
//! ```
//!
//! A stream that ends earlier means a reset. Such a reset follows its data as TCP's does, where QUIC's reset would
//! discard them. *Outward* is the direction from the local application into the stream, and *inward* is the other one.
//!
//! If the other end runs the release before 0.1.1, a stream has no frames: only the dialler's greeting, and the bare
//! data.

use std::io::ErrorKind;
use std::pin::pin;
use std::time::Duration;

use quinn::{Connection, ReadError, ReadExactError, RecvStream, SendStream, StoppedError, WriteError};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Failure, NotForwarded, tls};

/// The greeting of both ends. QUIC announces a stream only with its first data, so without a greeting the listener
/// would not learn of a stream in which it is to send first.
const OPEN: u8 = 1;
/// The greeting of a dialler that asks for a port. The port's two bytes follow.
const OPEN_PORT: u8 = 2;
/// The error codes of streams.
const TARGET_UNREACHABLE: u32 = 1;
const ABORTED: u32 = 2;
const UNKNOWN_PORT: u32 = 3;
const LENGTH_LEN: usize = size_of::<u32>();
/// After the data, a length of 0 marks their end, and a second one confirms that the other direction is written.
const END_MARK: [u8; LENGTH_LEN] = [0; LENGTH_LEN];
const CONFIRMATION: [u8; LENGTH_LEN] = [0; LENGTH_LEN];
const BUFFER_LEN: usize = 256 << 10;
/// When an application takes no more data, its own last data, such as an error message, get this long to pass.
const LAST_DATA_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of the listener's greeting, which shows that the listener has reached its *target*: the local
/// application to which it joins the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Greeting {
    /// This end is the listener, and sends it first.
    ToSend,
    /// This end is the dialler, and reads it first.
    Awaited,
    /// This end is the dialler, and has read it.
    Done,
}

/// The state of the direction towards the local program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OutputState {
    Open,
    /// All inward data are written, and the output is shut down.
    Written,
    /// A write has met the reset of the local TCP connection. A socket reports that only once, so the outward direction
    /// now reads an orderly end, which it must not pass on as one.
    Reset,
}

/// One end of a bidirectional stream.
#[derive(Debug)]
pub struct Stream {
    send: SendStream,
    receive: RecvStream,
    /// `false` if the other end runs the release before 0.1.1.
    has_frames: bool,
    greeting: Greeting,
    /// The port that the dialler has asked for.
    pub port: Option<u16>,
}

impl Stream {
    /// Opens a stream to the listener's first port, which is that of its first `--to`.
    pub async fn open(connection: &Connection) -> Result<Self, Failure> {
        Self::open_to(connection, None).await
    }

    /// Opens a stream to one of the listener's ports. `None` is its first port.
    pub async fn open_to(connection: &Connection, port: Option<u16>) -> Result<Self, Failure> {
        let has_frames = tls::has_frames(connection);
        let greeting = match port.map(u16::to_be_bytes) {
            None => vec![OPEN],
            Some([high, low]) if has_frames => vec![OPEN_PORT, high, low],
            Some(_) => return Err(NotForwarded::UnknownPort.into()),
        };
        let (mut send, receive) = connection.open_bi().await?;
        send.write_all(&greeting).await.map_err(write_failure)?;
        Ok(Self { send, receive, has_frames, greeting: Greeting::Awaited, port })
    }

    /// Waits for the dialler's next stream.
    pub async fn accept(connection: &Connection) -> Result<Self, Failure> {
        loop {
            let (send, mut receive) = connection.accept_bi().await?;
            let port = match read(&mut receive).await {
                Ok([OPEN]) => None,
                Ok([OPEN_PORT]) if let Ok(port) = read(&mut receive).await => Some(u16::from_be_bytes(port)),
                // The dialler has given up.
                _ => continue,
            };
            return Ok(Self {
                send,
                receive,
                has_frames: tls::has_frames(connection),
                greeting: Greeting::ToSend,
                port,
            });
        }
    }

    /// Waits until the listener has reached its target.
    pub async fn accepted(mut self) -> Result<Self, Failure> {
        if self.has_frames {
            let [_greeting] = read(&mut self.receive).await?;
        }
        Ok(Self { greeting: Greeting::Done, ..self })
    }

    /// Reports [`Failure::TargetUnreachable`] to the dialler.
    pub fn refuse(mut self) {
        self.abort(TARGET_UNREACHABLE);
    }

    /// Reports [`NotForwarded::UnknownPort`] to the dialler.
    pub fn refuse_port(mut self) {
        self.abort(UNKNOWN_PORT);
    }

    fn abort(&mut self, code: u32) {
        // Either direction may have ended already.
        let _ = self.send.reset(code.into());
        let _ = self.receive.stop(code.into());
    }

    /// Copies in both directions, and succeeds when both ends have written everything. `output` is shut down and
    /// dropped when its direction ends. With `ends_with_output`, `input` ends then, too, which suits a terminal.
    pub async fn carry(
        mut self,
        input: impl AsyncRead + Unpin,
        output: impl AsyncWrite + Unpin,
        ends_with_output: bool,
    ) -> Result<(), Failure> {
        let Self { ref mut send, ref mut receive, has_frames, greeting, .. } = self;
        let (output_state, mut seen_output) = watch::channel(OutputState::Open);
        let outward = async {
            if has_frames && greeting == Greeting::ToSend {
                send.write_all(&[OPEN]).await.map_err(write_failure)?;
            }
            let ends_with = if ends_with_output { Some(&mut seen_output) } else { None };
            send_data(send, input, has_frames, ends_with).await?;
            end_outward(send, has_frames, &mut seen_output).await
        };
        let inward = async {
            if has_frames && greeting == Greeting::Awaited {
                let [_greeting] = read(receive).await?;
            }
            carry_inward(receive, output, has_frames, &output_state).await
        };

        let result = join_directions(outward, inward).await;
        // Dropping the stream ends it after the data that were sent. With frames, a missing end mark or confirmation
        // then shows the failure. Without frames, an early end would look like an orderly one.
        if result.is_err() && !has_frames {
            self.abort(ABORTED);
        }
        result
    }
}

/// Marks the end of the outward data, and then confirms that the inward data are written.
async fn end_outward(
    send: &mut SendStream,
    has_frames: bool,
    output: &mut watch::Receiver<OutputState>,
) -> Result<(), Failure> {
    if *output.borrow() == OutputState::Reset {
        return Err(Failure::Closed);
    }
    if has_frames {
        send.write_all(&END_MARK).await.map_err(write_failure)?;
        until_written(Some(output)).await;
        send.write_all(&CONFIRMATION).await.map_err(write_failure)?;
    }
    finish(send).await
}

/// Writes the inward data to `output`, and then waits until the other end confirms the outward data.
async fn carry_inward(
    receive: &mut RecvStream,
    mut output: impl AsyncWrite + Unpin,
    has_frames: bool,
    state: &watch::Sender<OutputState>,
) -> Result<(), Failure> {
    let received = receive_data(receive, &mut output, has_frames).await;
    if matches!(&received, Err(Failure::Io(error)) if error.kind() == ErrorKind::ConnectionReset) {
        state.send_replace(OutputState::Reset);
    }
    received?;

    drop(output);
    state.send_replace(OutputState::Written);
    if has_frames {
        let _confirmation = read::<LENGTH_LEN>(receive).await?;
    }
    Ok(())
}

/// Waits for both directions. [`Failure::Io`] comes from the local application, and all other failures from the other
/// end. If a direction fails at its receiver, the opposite direction gets some time for that receiver's last data.
/// The first failure is the result in any case.
async fn join_directions(
    outward: impl Future<Output = Result<(), Failure>>,
    inward: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let mut outward = pin!(outward);
    let mut inward = pin!(inward);
    tokio::select! {
        sent = &mut outward => match sent {
            Ok(()) => inward.await,
            Err(Failure::Io(_)) => sent,
            // The other end takes no more data, but its own last data may be on their way.
            Err(_) => sent.and(timeout(LAST_DATA_TIMEOUT, inward).await.unwrap_or(Ok(()))),
        },
        received = &mut inward => match received {
            Ok(()) => outward.await,
            // The local application takes no more data, but its own last data may still wait to be read.
            Err(Failure::Io(_)) => received.and(timeout(LAST_DATA_TIMEOUT, outward).await.unwrap_or(Ok(()))),
            Err(_) => received,
        },
    }
}

/// Waits until the inward data are written, or for ever without `output`.
async fn until_written(output: Option<&mut watch::Receiver<OutputState>>) {
    match output {
        Some(output) => drop(output.wait_for(|state| *state == OutputState::Written).await),
        None => std::future::pending().await,
    }
}

/// Copies `input` into the stream until it ends, or until `ends_with` shows that the inward data are written.
async fn send_data(
    send: &mut SendStream,
    mut input: impl AsyncRead + Unpin,
    has_frames: bool,
    mut ends_with: Option<&mut watch::Receiver<OutputState>>,
) -> Result<(), Failure> {
    let mut frame = Vec::with_capacity(BUFFER_LEN);
    loop {
        // This leaves only the room for the length. `read_buf` appends the data, up to the capacity.
        frame.resize(LENGTH_LEN, 0);
        let length = tokio::select! {
            length = input.read_buf(&mut frame) => length?,
            () = until_written(ends_with.as_deref_mut()) => 0,
        };
        if length == 0 {
            return Ok(());
        }

        frame[..LENGTH_LEN].copy_from_slice(&(length as u32).to_be_bytes());
        send.write_all(&frame[if has_frames { 0 } else { LENGTH_LEN }..]).await.map_err(write_failure)?;
    }
}

/// Copies the stream's data to `output`, and shuts that down at their end.
async fn receive_data(
    receive: &mut RecvStream,
    output: &mut (impl AsyncWrite + Unpin),
    has_frames: bool,
) -> Result<(), Failure> {
    let mut buffer = vec![0; BUFFER_LEN];
    let mut frame_rest = 0;
    loop {
        // A stream without frames is read as one endless frame.
        if frame_rest == 0 {
            frame_rest = if has_frames { u32::from_be_bytes(read(receive).await?) as usize } else { usize::MAX };
        }
        let is_end_mark = frame_rest == 0;
        if is_end_mark {
            break;
        }

        let length = match receive.read(&mut buffer[..frame_rest.min(BUFFER_LEN)]).await.map_err(read_failure)? {
            Some(length) => length,
            None if has_frames => return Err(Failure::Closed),
            None => break,
        };
        frame_rest -= length;
        output.write_all(&buffer[..length]).await?;
        output.flush().await?;
    }
    Ok(output.shutdown().await?)
}

/// Reads exactly `N` bytes.
async fn read<const N: usize>(receive: &mut RecvStream) -> Result<[u8; N], Failure> {
    let mut bytes = [0; N];
    match receive.read_exact(&mut bytes).await {
        Ok(()) => Ok(bytes),
        Err(ReadExactError::FinishedEarly(_)) => Err(Failure::Closed),
        Err(ReadExactError::ReadError(error)) => Err(read_failure(error)),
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

/// The failure for the error code with which the other end has aborted a stream.
fn failure_of(code: quinn::VarInt) -> Failure {
    match u32::try_from(code.into_inner()) {
        Ok(TARGET_UNREACHABLE) => Failure::TargetUnreachable,
        Ok(UNKNOWN_PORT) => NotForwarded::UnknownPort.into(),
        _ => Failure::Closed,
    }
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
