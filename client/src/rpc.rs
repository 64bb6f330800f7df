//! Requests to a broker on its control connection, retried within a timeout after transient errors.

use crate::boxed::BoxFuture;
use crate::clock::ServerClock;
use crate::connection::{BuildTableFn, Connection, RequestHeader, ResponseFrame, erase_table_type};
use crate::error::{Error, Result};
use crate::pool::{ConnectionKey, ConnectionPool, ConnectionPurpose};
use crate::retry::RetryDeadline;
use ringmq_schema::admin::{CreateGroup, CreateGroupArgs, GroupAnswer};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::ANY_SHARD;
use ringmq_schema::opcode::Opcode;
use std::sync::Arc;
use std::time::Duration;

/// Sends requests to brokers, on their control connections.
#[derive(Clone)]
pub(crate) struct BrokerRpc {
    pub(crate) pool: Arc<ConnectionPool>,
    pub(crate) timeout: Duration,
}

impl BrokerRpc {
    pub(crate) async fn control_connection(&self, broker: &Arc<str>) -> Result<Arc<Connection>> {
        self.pool.get(&ConnectionKey::broker(broker, ANY_SHARD, ConnectionPurpose::Control)).await
    }

    /// Returns a broker's clock.
    pub(crate) async fn clock(&self, broker: &Arc<str>) -> Result<ServerClock> {
        let mut retry = RetryDeadline::new(self.timeout);
        loop {
            match self.control_connection(broker).await {
                Ok(connection) => return Ok(connection.clock()),
                Err(error) => retry.back_off(error).await?,
            }
        }
    }

    /// Sends a request to a broker, and retries within the timeout after transient errors.
    pub(crate) async fn call<T>(
        &self,
        broker: &Arc<str>,
        request: RequestHeader,
        build: impl Fn(&mut FlatBufferBuilder<'static>) -> WIPOffset<T> + Sync,
    ) -> Result<ResponseFrame> {
        self.call_untyped(broker, request, &erase_table_type(build)).await
    }

    fn call_untyped<'a>(
        &'a self,
        broker: &'a Arc<str>,
        request: RequestHeader,
        build: BuildTableFn<'a>,
    ) -> BoxFuture<'a, Result<ResponseFrame>> {
        Box::pin(async move {
            let mut retry = RetryDeadline::new(self.timeout);
            loop {
                let connecting =
                    tokio::time::timeout(retry.remaining(), self.control_connection(broker));
                let result = match connecting.await {
                    Ok(Ok(connection)) => connection.call(request, retry.remaining(), build).await,
                    Ok(Err(error)) => Err(error),
                    Err(_) => Err(retry.timeout_error(request.operation, broker)),
                };
                match result {
                    Ok(response) => return Ok(response),
                    // A drain lasts until an operator ends it. `back_off` would retry, for a send
                    // that creates its topic: that can succeed on another broker.
                    Err(error) if error.status() == Some(Status::NotWritable) => return Err(error),
                    Err(error) => retry.back_off(error).await?,
                }
            }
        })
    }

    /// Returns the group's id on a broker. Creates the group if it does not exist there.
    pub(crate) async fn get_or_create_group_id(
        &self,
        broker: &Arc<str>,
        group: &str,
    ) -> Result<u32> {
        let request = RequestHeader::new(Opcode::CreateGroup, "create group");
        let response = self
            .control_connection(broker)
            .await?
            .call(request, self.timeout, |fbb| {
                let name = Some(fbb.create_string(group));
                CreateGroup::create(fbb, &CreateGroupArgs { name, settings: None, declares: false })
            })
            .await
            .map_err(|error| error.on(group))?;
        let table = response.read::<GroupAnswer<'_>>("create group")?;
        match table.group() {
            Some(group) => Ok(group.id()),
            None => Err(Error::protocol("create group", "the response names no group")),
        }
    }

    /// Like `get_or_create_group_id`, but retries while another request creates the group, or the broker takes it
    /// over from another broker.
    pub(crate) async fn group_id_with_retry(&self, broker: &Arc<str>, group: &str) -> Result<u32> {
        let mut retry = RetryDeadline::new(self.timeout);
        loop {
            match self.get_or_create_group_id(broker, group).await {
                Ok(id) => return Ok(id),
                Err(error) => retry.back_off(error).await?,
            }
        }
    }
}
