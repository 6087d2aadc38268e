//! Calls between the members' applications, at the members' addresses. They are not replicated.

use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tonic::service::Routes;

use super::{MAX_WITHIN, Store};
use crate::app::Application;
use crate::error::AskError;
use crate::member_server::MountedServices;
use crate::request_handler::RequestHandler;
use crate::transport::MemberChannel;

impl<A: Application> Store<A> {
    /// Serves gRPC services of the application to the other members. They replace services that were mounted earlier.
    ///
    /// Only current members can call them, and nodes that are joining. Requests have the calling member as an extension
    /// ([`Caller`](crate::Caller)). Call this inside a tokio runtime, which then runs the handlers.
    pub fn mount(&self, services: Routes) {
        *self.inner.mounted.lock() = Some(MountedServices { services, runtime: Handle::current() });
    }

    /// Connects to the services that member `id` has [mounted](Store::mount). All calls to a member share one
    /// connection, which Raft does not use. `None`: the member runs an earlier release, which only answers
    /// [`Store::ask`].
    ///
    /// # Errors
    /// [`AskError`].
    pub async fn channel(&self, id: u64, within: Duration) -> Result<Option<MemberChannel>, AskError> {
        let addr = self.addr_of(id)?;
        let within = within.min(MAX_WITHIN);
        let channel = timeout(within, self.inner.remote.channel(id, &addr)).await;
        channel.unwrap_or_else(|_| Err(no_answer(within))).map_err(|why| AskError::NoAnswer { id, why })
    }

    /// Registers the handler of requests from other members. It replaces an earlier one.
    pub fn answer(&self, answering: RequestHandler) {
        *self.inner.desk.lock() = Some(answering);
    }

    /// Sends a request to the application of member `id`. If the answer is lost, the request may still have been
    /// handled.
    ///
    /// # Errors
    /// [`AskError`].
    pub async fn ask(&self, id: u64, question: Bytes, within: Duration) -> Result<Bytes, AskError> {
        let addr = self.addr_of(id)?;
        let within = within.min(MAX_WITHIN);
        // The call's own deadline does not cover a connection handshake with a hanging process.
        let answer = timeout(within, self.inner.remote.ask(id, &addr, question, within)).await;
        answer.unwrap_or_else(|_| Err(no_answer(within))).map_err(|why| AskError::NoAnswer { id, why })
    }

    /// The address of another member.
    pub(super) fn addr_of(&self, id: u64) -> Result<String, AskError> {
        let status = self.status();
        let member = status.voters.get(&id).or_else(|| status.learners.get(&id));
        let addr = member.filter(|_| id != self.id()).map(|member| member.addr.clone());
        addr.ok_or(AskError::NoMember(id))
    }
}

fn no_answer(within: Duration) -> String {
    format!("no answer within {within:?}")
}
