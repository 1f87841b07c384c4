//! Implements the methods of the gRPC control service.

use std::sync::Arc;

use futures::stream::BoxStream;
use magnetar_common::runtime::spawn_blocking;
use magnetar_proto_base::ids::LedgerId;
use tonic::{Request, Response, Status};

use super::{convert, drain, space};
use crate::control::{Control, Phase};
use crate::control_api::bookie_control_server::BookieControl;
use crate::control_api::{
    DrainProgress, DrainRequest, ExplainRequest, ExplainResponse, GetInfoRequest, GetInfoResponse,
    GetLedgerRequest, GetLedgerResponse, ListDamagedRequest, ListDamagedResponse, ListLedgersRequest,
    ListLedgersResponse, ListLogsRequest, ListLogsResponse, SetReadOnlyRequest, SetReadOnlyResponse, State,
    TriggerGcRequest, TriggerGcResponse,
};
use crate::metrics::ServerStatus;
use crate::shards::Shards;

type RpcResult<T> = Result<Response<T>, Status>;

pub(super) struct Service {
    pub(super) control: Arc<Control>,
}

impl Service {
    /// Runs `query` against the shards on a blocking thread and returns its result.
    async fn with_shards<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Shards) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let shards = self.control.shards.clone();
        let result = spawn_blocking(move || query(&shards)).await;
        result.map_err(|_| Status::unavailable("the bookie is shutting down; retry after it has restarted"))
    }

    fn state(&self) -> State {
        if self.control.has_failed() {
            return State::Failed;
        }
        match (self.control.phase(), self.control.status()) {
            (Phase::Starting, _) => State::Starting,
            (Phase::Stopping, _) => State::Stopping,
            (Phase::Serving, ServerStatus::ReadOnly) => State::ReadOnly,
            (Phase::Serving, _) => State::Writable,
        }
    }
}

#[tonic::async_trait]
impl BookieControl for Service {
    async fn get_info(&self, _: Request<GetInfoRequest>) -> RpcResult<GetInfoResponse> {
        let status = self.control.status();
        let gauges = self.with_shards(move |shards| shards.gauges(status)).await?;
        let info = &self.control.info;
        Ok(Response::new(GetInfoResponse {
            bookie_id: info.bookie.to_string(),
            instance: info.instance.to_string(),
            version: magnetar_common::version::full(),
            address: info.address.clone(),
            state: self.state().into(),
            read_only_reasons: convert::reasons(self.control.mode()),
            journal_dir: convert::path(&info.journal_dir),
            ledger_dirs: gauges.dirs.into_iter().map(convert::dir).collect(),
            ledgers: gauges.ledgers,
            entries: gauges.entries,
            write_cache_bytes: gauges.write_cache_bytes,
            journal_bytes: gauges.journal_bytes,
            logs: gauges.logs,
            log_bytes: gauges.log_bytes,
            damaged_logs: gauges.damaged_logs,
        }))
    }

    async fn list_ledgers(&self, request: Request<ListLedgersRequest>) -> RpcResult<ListLedgersResponse> {
        let request = request.into_inner();
        let (from, max) = convert::page(request.page_size, &request.page_token)?;
        let page = self
            .with_shards(move |shards| {
                shards.page(from, max, |shard, from, max| shard.ledger_page(from, max))
            })
            .await?;
        Ok(Response::new(ListLedgersResponse {
            ledgers: page.items.into_iter().map(convert::ledger).collect(),
            next_page_token: convert::token(page.next),
        }))
    }

    async fn get_ledger(&self, request: Request<GetLedgerRequest>) -> RpcResult<GetLedgerResponse> {
        let ledger = LedgerId(request.into_inner().ledger_id);
        let facts = self
            .with_shards(move |shards| shards.of(ledger).ledger_summary(ledger))
            .await?
            .ok_or_else(|| {
                let hint = "the ledger's metadata lists the bookies that store it";
                Status::not_found(format!("ledger {ledger} is not known to this bookie; {hint}"))
            })?;
        Ok(Response::new(GetLedgerResponse { ledger: Some(convert::ledger(facts)) }))
    }

    async fn list_logs(&self, request: Request<ListLogsRequest>) -> RpcResult<ListLogsResponse> {
        let request = request.into_inner();
        let (from, max) = convert::page(request.page_size, &request.page_token)?;
        let page = self
            .with_shards(move |shards| shards.page(from, max, |shard, from, max| shard.log_page(from, max)))
            .await?;
        Ok(Response::new(ListLogsResponse {
            logs: page.items.into_iter().map(convert::log).collect(),
            next_page_token: convert::token(page.next),
        }))
    }

    async fn trigger_gc(&self, _: Request<TriggerGcRequest>) -> RpcResult<TriggerGcResponse> {
        self.control.trigger_gc();
        Ok(Response::new(TriggerGcResponse {}))
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> RpcResult<ExplainResponse> {
        let ledgers_max = space::ledgers_max(request.into_inner().ledgers_max)?;
        let report = self.with_shards(Shards::explain).await?.map_err(|error| {
            Status::unavailable(format!("cannot read the data directories: {error}; check the disks"))
        })?;
        Ok(Response::new(space::explain(&report, ledgers_max)))
    }

    async fn list_damaged(&self, request: Request<ListDamagedRequest>) -> RpcResult<ListDamagedResponse> {
        let request = request.into_inner();
        let (from, max) = convert::page(request.page_size, &request.page_token)?;
        let page = self.with_shards(move |shards| space::damaged(shards, from, max)).await?;
        Ok(Response::new(page))
    }

    async fn set_read_only(&self, request: Request<SetReadOnlyRequest>) -> RpcResult<SetReadOnlyResponse> {
        let read_only = request.into_inner().read_only;
        let mode = self
            .control
            .set_read_only(read_only)
            .await
            .map_err(|error| Status::internal(error.to_string()))?;
        let reasons = convert::reasons(mode);
        Ok(Response::new(SetReadOnlyResponse { read_only: mode.is_read_only(), reasons }))
    }

    type DrainStream = BoxStream<'static, Result<DrainProgress, Status>>;

    async fn drain(&self, _: Request<DrainRequest>) -> RpcResult<Self::DrainStream> {
        self.control.set_read_only(true).await.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(drain::start(self.control.clone())))
    }
}
