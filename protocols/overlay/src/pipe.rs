//! A pipe for datagrams between two tasks of one process. It joins a built-in protocol to `dmux client` or `dmux
//! router`, where an external program would use a UDP socket. The datagrams are the same, those of `dmux-kit`, but a
//! loopback socket would cost two system calls for each.

use tokio::sync::mpsc::{self, Receiver, Sender};

/// Datagrams that wait in each direction. Later ones are lost, as in a socket's buffer.
const QUEUE_LEN: usize = 4096;

/// One end of a pipe.
#[derive(Debug)]
pub struct Pipe {
    /// A task that only sends may clone this.
    pub sender: Sender<Vec<u8>>,
    receiver: Receiver<Vec<u8>>,
}

impl Pipe {
    /// Both ends of a new pipe.
    pub fn pair() -> (Self, Self) {
        let (to_far, from_near) = mpsc::channel(QUEUE_LEN);
        let (to_near, from_far) = mpsc::channel(QUEUE_LEN);
        (Self { sender: to_far, receiver: from_far }, Self { sender: to_near, receiver: from_near })
    }

    /// Queues a datagram for the other end. It is lost if the queue is full.
    pub fn send(&self, datagram: Vec<u8>) {
        drop(self.sender.try_send(datagram));
    }

    /// Waits for a datagram, for ever if the other end is gone. Cancel safe.
    pub async fn receive(&mut self) -> Vec<u8> {
        match self.receiver.recv().await {
            Some(datagram) => datagram,
            None => std::future::pending().await,
        }
    }

    /// The next datagram, if one waits.
    pub fn try_receive(&mut self) -> Option<Vec<u8>> {
        self.receiver.try_recv().ok()
    }
}
