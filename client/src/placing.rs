//! API calls for placements and rules.

use crate::options::{ListQuery, WriteOptions, segment};
use crate::view::{
    ExtendRequest, ListView, PlacementItem, PlacementRequest, PlacementsView, ReservationView,
    RulePut, RuleRequest, RuleView,
};
use crate::{Client, ClientError};
use reqwest::Method;

impl Client {
    /// Chooses hosts for a single placement request, a batch (decided independently) or a gang (all
    /// or nothing). Also reserves the capacity if `request.reserve` is set.
    pub async fn place(
        &self,
        request: &PlacementRequest,
        options: &WriteOptions,
    ) -> Result<PlacementsView, ClientError> {
        self.write(Method::POST, "/v1/placements", options, Some(request)).await
    }

    /// Reserves host capacity for one future container VM, for `hold_seconds` or until the
    /// reservation is released.
    pub async fn reserve(
        &self,
        item: PlacementItem,
        hold_seconds: Option<u64>,
        options: &WriteOptions,
    ) -> Result<PlacementsView, ClientError> {
        let request = PlacementRequest {
            request: Some(item),
            reserve: true,
            hold_seconds,
            ..PlacementRequest::default()
        };
        self.place(&request, options).await
    }

    /// Reserves host capacity for several future container VMs. Each reservation succeeds or fails
    /// independently.
    pub async fn reserve_batch(
        &self,
        items: Vec<PlacementItem>,
        hold_seconds: Option<u64>,
        options: &WriteOptions,
    ) -> Result<PlacementsView, ClientError> {
        let request = PlacementRequest {
            batch: Some(items),
            reserve: true,
            hold_seconds,
            ..PlacementRequest::default()
        };
        self.place(&request, options).await
    }

    /// Reserves host capacity for several future container VMs, either for all of them or for none.
    pub async fn reserve_gang(
        &self,
        items: Vec<PlacementItem>,
        hold_seconds: Option<u64>,
        options: &WriteOptions,
    ) -> Result<PlacementsView, ClientError> {
        let request = PlacementRequest {
            gang: Some(items),
            reserve: true,
            hold_seconds,
            ..PlacementRequest::default()
        };
        self.place(&request, options).await
    }

    pub async fn placements(
        &self,
        query: &ListQuery,
    ) -> Result<ListView<ReservationView>, ClientError> {
        self.get("/v1/placements", &query.query()).await
    }

    pub async fn placement(&self, id: &str) -> Result<ReservationView, ClientError> {
        self.object(&format!("/v1/placements/{}", segment(id))).await
    }

    /// Sets a reservation to expire `hold_seconds` from the current time, or to last until it is
    /// released.
    pub async fn extend(
        &self,
        id: &str,
        request: &ExtendRequest,
        options: &WriteOptions,
    ) -> Result<ReservationView, ClientError> {
        let path = format!("/v1/placements/{}", segment(id));
        self.write(Method::PATCH, &path, options, Some(request)).await
    }

    pub async fn release(&self, id: &str, options: &WriteOptions) -> Result<(), ClientError> {
        self.delete(&format!("/v1/placements/{}", segment(id)), options).await
    }

    /// Lists rules. With `status` set in the query, includes each rule's violations.
    pub async fn rules(&self, query: &ListQuery) -> Result<ListView<RuleView>, ClientError> {
        self.get("/v1/rules", &query.query()).await
    }

    /// Fetches a rule by id or name. Use `endpoint/name` if the name is not unique.
    pub async fn rule(&self, rule: &str) -> Result<RuleView, ClientError> {
        self.object(&format!("/v1/rules/{}", segment(rule))).await
    }

    pub async fn create_rule(
        &self,
        request: &RuleRequest,
        options: &WriteOptions,
    ) -> Result<RuleView, ClientError> {
        self.write(Method::POST, "/v1/rules", options, Some(request)).await
    }

    pub async fn replace_rule(
        &self,
        rule: &str,
        request: &RulePut,
        options: &WriteOptions,
    ) -> Result<RuleView, ClientError> {
        let path = format!("/v1/rules/{}", segment(rule));
        self.write(Method::PUT, &path, options, Some(request)).await
    }

    pub async fn delete_rule(&self, rule: &str, options: &WriteOptions) -> Result<(), ClientError> {
        self.delete(&format!("/v1/rules/{}", segment(rule)), options).await
    }
}
