//! Administration of topics, groups, offsets, messages and brokers.

mod canary;
mod canary_backlog;
mod canary_types;
mod clients;
mod cluster;
mod controller;
mod count;
mod dead_letters;
mod definitions;
mod existence;
mod fan_out;
mod fixed;
mod functions;
mod group_spec;
mod groups;
mod growth;
mod jumps;
mod lag;
mod messages;
pub(crate) mod metrics;
mod moves;
mod offset_deletion;
mod ordering;
mod overview;
mod peers;
mod positions;
mod preview;
mod purge;
pub(crate) mod restore;
mod roles;
mod settings;
mod timers;
mod topic_updates;
mod topics;
mod trace;
mod transactions;
mod trash;
mod trash_restore;
mod types;
mod upgrade;
mod users;

pub use canary_types::{Canary, CanarySelector, CanarySpec, CanaryState};
pub use clients::{ClientSubscription, ConnectedClient, Membership};
pub use cluster::SELECT_CLUSTER_OPERATION;
pub use controller::{BrokerSetStatus, ControllerServer, ControllerStatus, ReplicaStatus};
pub use dead_letters::DeadLetters;
pub use definitions::BrokerDefinitions;
pub use existence::Gone;
pub use functions::{Function, FunctionFault};
pub use group_spec::{GroupSettings, GroupSpec, RetryPauses};
pub use messages::{FoundMessages, KeyQuery};
pub use moves::{MovePlan, MoveStage, Obstacle, PlannedMove, QueueMove, TruncatedFiles};
pub use overview::{QueueProgress, TopicFigures};
pub use positions::QueuePosition;
pub use preview::QueueReset;
pub use restore::RestoredQueue;
pub use settings::{BrokerReport, BrokerSetting};
pub use timers::{PendingMessage, PendingMessages};
pub use trace::MessageTrace;
pub use transactions::OpenTransaction;
pub use trash::{Trash, TrashEntry};
pub use types::{
    Departure, GroupDescription, GroupLag, GroupMember, LagBounds, LearnerStatus, LeftMember,
    OwnedQueue, QueueLag, QueueStats, ResetTo, RunningMessage, ShardStatus, SlaveStatus, Throttled,
    TopicDescription,
};
pub use users::ChangedUsers;

use crate::client::Client;
use crate::connection::{ImpersonatedUser, RequestHeader, ResponseFrame, TableBuilder};
use crate::error::Result;
use crate::route::RouteCache;
use crate::rpc::BrokerRpc;
use ringmq_schema::flatbuffers::WIPOffset;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Administers a cluster.
#[derive(Clone)]
pub struct Admin {
    client: Client,
    /// When the name servers last listed only one cluster.
    single_cluster_seen_at: Arc<Mutex<Option<Instant>>>,
}

impl Client {
    /// Returns a handle for administration: topics, groups, offsets, messages and brokers.
    pub fn admin(&self) -> Admin {
        Admin { client: self.clone(), single_cluster_seen_at: Arc::default() }
    }
}

impl Admin {
    fn routes(&self) -> Arc<RouteCache> {
        self.client.inner.routes()
    }

    pub(crate) fn rpc(&self) -> BrokerRpc {
        BrokerRpc { pool: self.client.inner.pool(), timeout: self.request_timeout() }
    }

    /// The user on whose behalf requests are sent, if not the client's own.
    fn impersonated_user(&self) -> Option<Arc<ImpersonatedUser>> {
        self.client.inner.pool().impersonated_user().cloned()
    }

    fn request_timeout(&self) -> Duration {
        self.client.inner.request_timeout()
    }

    /// Sends a request to a broker. Retries transient errors until the request timeout. No change
    /// is sent unless the cluster is unambiguous.
    async fn call_broker<T>(
        &self,
        broker: &str,
        request: RequestHeader,
        build: impl Fn(&mut TableBuilder) -> WIPOffset<T> + Sync,
    ) -> Result<ResponseFrame> {
        if cluster::needs_one_cluster(request.opcode) {
            self.check_one_cluster().await.map_err(|error| error.during(request.operation))?;
        }
        self.rpc().call(&broker.into(), request, build).await
    }
}
