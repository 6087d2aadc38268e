//! A stand-in for `bf_switchd`: a BF Runtime server whose chip is only a set of tables.
//!
//! It has the habits of the real driver that the adapter must cope with. Numbers must have their exact width, meters are
//! rounded, unused arguments are read as 0, each pipe has its own registers, counters are read from a stale copy unless the
//! chip is asked, ports have only some speeds, a load removes all ports, and a refused program takes the device with it.
//! A new entry's direct meter passes nothing, and a prefix beside a priority is read with a wrong length.

mod board;
mod chip;
mod fixed;
mod service;

use std::net::SocketAddr;
use std::sync::Arc;

use dmux_lab_hosts::loopback::free_address;
use dmux_tofino_adapter::bfrt::proto::bf_runtime_server::BfRuntimeServer;
use tokio::runtime::{Builder, Runtime};
use tonic::transport::server::{Server, TcpIncoming};

pub use board::Board;
use service::Service;

/// Enough for the gateway's program.
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// A running or stopped stand-in. It has its own thread, so tests need no runtime.
pub struct StandIn {
    address: SocketAddr,
    board: Board,
    service: Arc<Service>,
    runtime: Option<Runtime>,
}

impl StandIn {
    /// Starts a driver with four pipes and without a program, at a free address.
    ///
    /// # Panics
    /// There is no free address.
    pub fn start() -> Self {
        Self::start_on(Board::FourPipes)
    }

    /// As [`start`](Self::start), for another kind of switch.
    ///
    /// # Panics
    /// There is no free address.
    pub fn start_on(board: Board) -> Self {
        let address = free_address().expect("a port is free");
        let mut stand_in = Self { address, board, service: Arc::new(Service::new(board)), runtime: None };
        stand_in.restart();
        stand_in
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes all connections, as if the process were killed.
    pub fn stop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // A runtime cannot be dropped within another one.
            std::thread::spawn(|| drop(runtime)).join().expect("the stand-in stops");
        }
    }

    /// Starts again at the same address, without a program.
    ///
    /// # Panics
    /// The address is taken.
    pub fn restart(&mut self) {
        self.stop();
        self.service = Arc::new(Service::new(self.board));
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a thread starts");
        let _entered = runtime.enter();
        let incoming = TcpIncoming::bind(self.address).expect("the address is free").with_nodelay(Some(true));
        let service = BfRuntimeServer::from_arc(Arc::clone(&self.service)).max_decoding_message_size(MAX_MESSAGE_BYTES);
        runtime.spawn(Server::builder().add_service(service).serve_with_incoming(incoming));
        self.runtime = Some(runtime);
    }

    /// While it is frozen, it keeps its connections but answers no call.
    pub fn set_frozen(&self, is_frozen: bool) {
        self.service.frozen.send_replace(is_frozen);
    }

    /// Plugs or pulls the cable of a port, given by its number in the chip. A restart plugs all.
    pub fn set_link(&self, port: u32, is_up: bool) {
        let unplugged = &mut self.service.state.lock().unplugged;
        if is_up {
            unplugged.remove(&port);
        } else {
            unplugged.insert(port);
        }
    }

    /// The number of programs that it has been asked to load since its start.
    pub fn loads(&self) -> usize {
        self.service.state.lock().loads
    }

    /// Sends one digest to the owner of the program. The values are in the order of the digest's fields.
    ///
    /// # Panics
    /// The program has no owner, or no such digest.
    pub fn send_digest(&self, name: &str, values: &[u128]) {
        self.service.send_digest(name, values);
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        self.stop();
    }
}
