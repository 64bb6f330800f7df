//! Requests to a broker on its control connection, repeated within a limit after temporary errors.

use crate::boxed::BoxFuture;
use crate::clock::ServerClock;
use crate::connection::{Answer, Build, Connection, Request, untyped};
use crate::error::{Error, Result};
use crate::pool::{Key, Pool, Purpose};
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
pub(crate) struct Asker {
    pub(crate) pool: Arc<Pool>,
    pub(crate) limit: Duration,
}

impl Asker {
    pub(crate) async fn control(&self, broker: &Arc<str>) -> Result<Arc<Connection>> {
        self.pool.get(&Key::broker(broker, ANY_SHARD, Purpose::Control)).await
    }

    /// Returns a broker's clock.
    pub(crate) async fn clock(&self, broker: &Arc<str>) -> Result<ServerClock> {
        let mut retry = RetryDeadline::new(self.limit);
        loop {
            match self.control(broker).await {
                Ok(connection) => return Ok(connection.clock()),
                Err(error) => retry.after(error).await?,
            }
        }
    }

    /// Sends a request to a broker. Repeats it within the limit while the broker refuses it for a
    /// temporary reason.
    pub(crate) async fn ask<T>(
        &self,
        broker: &Arc<str>,
        request: Request,
        build: impl Fn(&mut FlatBufferBuilder<'static>) -> WIPOffset<T> + Sync,
    ) -> Result<Answer> {
        self.ask_untyped(broker, request, &untyped(build)).await
    }

    fn ask_untyped<'a>(
        &'a self,
        broker: &'a Arc<str>,
        request: Request,
        build: Build<'a>,
    ) -> BoxFuture<'a, Result<Answer>> {
        Box::pin(async move {
            let mut retry = RetryDeadline::new(self.limit);
            loop {
                let connecting = tokio::time::timeout(retry.left(), self.control(broker));
                let asked = match connecting.await {
                    Ok(Ok(connection)) => connection.call(request, retry.left(), build).await,
                    Ok(Err(error)) => Err(error),
                    Err(_) => Err(retry.over(request.operation, broker)),
                };
                match asked {
                    Ok(answer) => return Ok(answer),
                    // A drain lasts until an operator ends it.
                    Err(error) if error.status() == Some(Status::NotWritable) => return Err(error),
                    Err(error) => retry.after(error).await?,
                }
            }
        })
    }

    /// Returns the group's id on a broker. Creates the group if it does not exist there.
    pub(crate) async fn group_id(&self, broker: &Arc<str>, group: &str) -> Result<u32> {
        let request = Request::new(Opcode::CreateGroup, "create group");
        let answer = self
            .control(broker)
            .await?
            .call(request, self.limit, |fbb| {
                let name = Some(fbb.create_string(group));
                CreateGroup::create(fbb, &CreateGroupArgs { name, settings: None })
            })
            .await
            .map_err(|error| error.on(group))?;
        let table = answer.read::<GroupAnswer<'_>>("create group")?;
        match table.group() {
            Some(group) => Ok(group.id()),
            None => Err(Error::protocol("create group", "the response names no group")),
        }
    }

    /// The same, but waits while another request creates the group, or the broker takes it over from another.
    pub(crate) async fn group_id_patiently(&self, broker: &Arc<str>, group: &str) -> Result<u32> {
        let mut retry = RetryDeadline::new(self.limit);
        loop {
            match self.group_id(broker, group).await {
                Ok(id) => return Ok(id),
                Err(error) => retry.after(error).await?,
            }
        }
    }
}
