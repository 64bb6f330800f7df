//! Administration of topics, groups, offsets, messages and brokers.

mod clients;
mod cluster;
mod controller;
mod count;
mod fixed;
mod functions;
mod gone;
mod group_spec;
mod groups;
mod growth;
mod lag;
mod letters;
mod messages;
mod moves;
mod offset_deletion;
mod overview;
mod peers;
mod positions;
mod preview;
mod roles;
mod settings;
mod timers;
mod together;
mod topic_updates;
mod topics;
mod trace;
mod transactions;
mod trash;
mod types;
mod upgrade;
mod users;

pub use clients::{ClientSubscription, ConnectedClient, Membership};
pub use controller::{BrokerSetStatus, ControllerServer, ControllerStatus, ReplicaStatus};
pub use functions::{Function, FunctionFault};
pub use gone::Gone;
pub use group_spec::{GroupSettings, GroupSpec, RetryPauses};
pub use letters::DeadLetters;
pub use messages::{FoundMessages, KeyQuery};
pub use moves::{MovePlan, MoveStage, Obstacle, PlannedMove, QueueMove};
pub use overview::{QueueProgress, TopicFigures};
pub use positions::QueuePosition;
pub use preview::QueueReset;
pub use settings::{BrokerReport, BrokerSetting};
pub use timers::{PendingMessage, PendingMessages};
pub(crate) use topics::NewQueues;
pub use trace::MessageTrace;
pub use transactions::OpenTransaction;
pub use trash::{Trash, TrashEntry};
pub use types::{
    BrokerStatus, Departure, GroupDescription, GroupLag, GroupMember, LagBounds, LeftMember,
    MessageType, OwnedQueue, Permission, QueueLag, QueueStats, ResetTo, RunningMessage,
    ShardStatus, SlaveStatus, Throttled, TopicDescription, TopicSpec,
};
pub use users::ChangedUsers;

use crate::client::Client;
use crate::connection::{Actor, Answer, Request, Tables};
use crate::error::Result;
use crate::route::Routes;
use crate::rpc::Asker;
use ringmq_schema::flatbuffers::WIPOffset;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Administers a cluster.
#[derive(Clone)]
pub struct Admin {
    client: Client,
    /// When the name servers last listed only one cluster.
    one_cluster_at: Arc<Mutex<Option<Instant>>>,
}

impl Client {
    /// Returns a handle for administration: topics, groups, offsets, messages and brokers.
    pub fn admin(&self) -> Admin {
        Admin { client: self.clone(), one_cluster_at: Arc::default() }
    }
}

impl Admin {
    fn routes(&self) -> Arc<Routes> {
        self.client.inner.routes()
    }

    pub(crate) fn asker(&self) -> Asker {
        Asker { pool: self.client.inner.pool(), limit: self.limit() }
    }

    /// For whom this administers, if not for the client itself.
    fn acts_for(&self) -> Option<Arc<Actor>> {
        self.client.inner.pool().acts_for().cloned()
    }

    fn limit(&self) -> Duration {
        self.client.inner.request_timeout()
    }

    /// Sends a request to a broker. Repeats it within the limit while the broker refuses it for a
    /// temporary reason. No change is sent unless the cluster is unambiguous.
    async fn ask<T>(
        &self,
        broker: &str,
        request: Request,
        build: impl Fn(&mut Tables) -> WIPOffset<T> + Sync,
    ) -> Result<Answer> {
        if cluster::needs_one_cluster(request.opcode) {
            self.check_one_cluster().await.map_err(|error| error.during(request.operation))?;
        }
        self.asker().ask(&broker.into(), request, build).await
    }
}
