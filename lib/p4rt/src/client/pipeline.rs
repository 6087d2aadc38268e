//! The forwarding pipeline configuration: the P4 program of a switch.

use tonic::metadata::MetadataValue;
use tonic::{Code, Request};

use super::{Session, SessionError};
use crate::p4::v1::get_forwarding_pipeline_config_request::ResponseType;
use crate::p4::v1::set_forwarding_pipeline_config_request::Action;
use crate::p4::v1::{ForwardingPipelineConfig, GetForwardingPipelineConfigRequest, SetForwardingPipelineConfigRequest};
use crate::register_cells::KEEP_REGISTERS;

/// The treatment of the switch's entries when its program is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Commit {
    /// Delete all entries (VERIFY_AND_COMMIT).
    Replace,
    /// Keep the entries that fit the program (RECONCILE_AND_COMMIT) if the switch supports it, else delete all.
    Reconcile,
}

/// The result for the switch's entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Committed {
    /// All entries were deleted.
    Replaced,
    /// Fitting entries were kept.
    Reconciled,
}

impl Session {
    /// The cookie of the running program. `None` if there is no program, or one without a cookie.
    pub async fn pipeline_cookie(&self) -> Result<Option<u64>, SessionError> {
        let config = self.get_pipeline(ResponseType::CookieOnly).await?;
        Ok(config.and_then(|c| c.cookie).map(|c| c.cookie))
    }

    /// The running program, if there is one.
    pub async fn pipeline(&self) -> Result<Option<ForwardingPipelineConfig>, SessionError> {
        self.get_pipeline(ResponseType::All).await
    }

    async fn get_pipeline(
        &self,
        response_type: ResponseType,
    ) -> Result<Option<ForwardingPipelineConfig>, SessionError> {
        let request =
            GetForwardingPipelineConfigRequest { device_id: self.device_id(), response_type: response_type as i32 };
        let mut client = self.shared.client.clone();
        let call = client.get_forwarding_pipeline_config(request);
        match self.call("GetForwardingPipelineConfig", call).await {
            Ok(response) => Ok(response.config),
            // BMv2's answer if no program is loaded. By §15 it would be an answer without a configuration.
            Err(e) if e.code() == Some(Code::FailedPrecondition) => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Loads a program. Requires a primary session.
    pub async fn set_pipeline(
        &self,
        config: ForwardingPipelineConfig,
        commit: Commit,
    ) -> Result<Committed, SessionError> {
        // Without a running program there is nothing to keep, and BMv2 may crash on the request.
        if commit == Commit::Reconcile && self.get_pipeline(ResponseType::CookieOnly).await?.is_some() {
            match self.commit(Some(config.clone()), Action::ReconcileAndCommit, commit).await {
                Ok(()) => return Ok(Committed::Reconciled),
                // The call may have succeeded, and the fallback below would delete all entries.
                Err(e) if e.is_unanswered() => return Err(e),
                // The errors of §14 for a switch that cannot reconcile, or not with this program. An invalid program is
                // refused below, too.
                Err(e) if matches!(e.code(), Some(Code::Unimplemented | Code::InvalidArgument)) => {}
                // BMv2 fails for programs with indirect meters or counters and remains in an intermediate state: it
                // refuses every program until the pending one is committed. A switch without a pending program refuses
                // the commit, which is harmless.
                Err(e) if e.code() == Some(Code::Unknown) => match self.commit(None, Action::Commit, commit).await {
                    Ok(()) => {}
                    Err(e) if e.is_refusal() => {}
                    Err(e) => return Err(e),
                },
                Err(e) => return Err(e),
            }
        }
        self.commit(Some(config), Action::VerifyAndCommit, commit).await?;
        Ok(Committed::Replaced)
    }

    async fn commit(
        &self,
        config: Option<ForwardingPipelineConfig>,
        action: Action,
        wanted: Commit,
    ) -> Result<(), SessionError> {
        let election_id = self.election_id().ok_or(SessionError::Standby("load a program"))?;
        let mut request = Request::new(SetForwardingPipelineConfigRequest {
            device_id: self.device_id(),
            role: self.role().to_owned(),
            election_id: Some(election_id.into()),
            action: action as i32,
            config,
            ..Default::default()
        });
        if wanted == Commit::Reconcile {
            request.metadata_mut().insert(KEEP_REGISTERS, MetadataValue::from_static("yes"));
        }
        let mut client = self.shared.client.clone();
        let limit = self.shared.target.pipeline_timeout;
        let call = client.set_forwarding_pipeline_config(request);
        self.call_within("SetForwardingPipelineConfig", limit, call).await.map(drop)
    }
}
