//! Fetches and renders the objects that one `berth get` names or lists.

use super::columns::{ENDPOINT_NETWORKS, PODS};
use super::filters::Filters;
use super::services::TASKS;
use super::{
    CLUSTERS, CONFIGS, CONTAINER_NETWORKS, CONTAINER_VMS, Columns, DATASTORES, ENDPOINTS, HOSTS,
    IMAGES, Kind, NETWORKS, PLACEMENTS, POLICIES, RULES, SECRETS, SERVICES, VOLUME_SCHEDULES,
    VOLUME_STORES, VOLUMES, one, render_list,
};
use crate::grammar::nouns;
use crate::verbs::auth::{token, user};
use crate::verbs::cell::{hold, replica};
use crate::verbs::cluster::incident::INCIDENTS;
use crate::verbs::default_endpoint;
use crate::verbs::inspect::risks;
use crate::verbs::mobility::MIGRATIONS;
use crate::verbs::output::Format;
use crate::verbs::volume::replaced::REPLACED_DISKS;
use anyhow::{Context, Result, bail, ensure};
use berth_cli_base::progress;
use berth_client::view::{ListView, PodView, SecretView};
use berth_client::{Client, ClientError, ListOptions, ListQuery, Listed};
use berth_model::pod::POD_LABEL;
use berth_model::secret::SecretKind;
use serde::Serialize;
use std::cell::Cell;

/// Maximum number of objects in one page of a list.
const PAGE_MAX: u32 = 1000;
/// Minimum length of an ID prefix that names an object in a list.
const PREFIX_MIN: usize = 8;

/// The parameters of one `berth get`.
pub struct GetCommand<'a> {
    pub client: &'a Client,
    pub format: Format,
    /// The names of the requested objects. Empty for a list.
    pub objects: Vec<String>,
    pub filters: Filters,
    pub stale: bool,
    /// Whether `--limit` cut the last list short.
    pub has_more: Cell<bool>,
}

impl GetCommand<'_> {
    pub async fn fetch_and_render(&self, kind: Kind) -> Result<String> {
        let client = self.client;
        match kind {
            Kind::Cell => match self.objects.first() {
                Some(object) => bail!("`{object}`: the cell takes no name"),
                None => super::cell(&client.cell().await?, self.format),
            },
            Kind::Clusters => {
                self.listed(&CLUSTERS, kind, async |it| Ok(client.cluster(it).await?)).await
            }
            Kind::Policies => {
                self.listed(&POLICIES, kind, async |it| Ok(client.policy(it).await?)).await
            }
            Kind::Hosts => self.listed(&HOSTS, kind, async |it| Ok(client.host(it).await?)).await,
            Kind::Datastores => {
                self.listed(&DATASTORES, kind, async |it| Ok(client.datastore(it).await?)).await
            }
            Kind::Networks => {
                self.listed(&NETWORKS, kind, async |it| Ok(client.network(it).await?)).await
            }
            Kind::Endpoints => {
                self.listed(&ENDPOINTS, kind, async |it| Ok(client.endpoint(it).await?)).await
            }
            Kind::Images => {
                self.listed(&IMAGES, kind, async |it| Ok(client.image(it).await?)).await
            }
            Kind::ContainerVms => {
                self.listed(&CONTAINER_VMS, kind, async |it| Ok(client.container_vm(it).await?))
                    .await
            }
            Kind::Pods => self.listed(&PODS, kind, async |it| self.pod(it).await).await,
            Kind::Migrations => {
                let fetch = async |it: &str| Ok(client.migration(number(it, kind)?).await?);
                self.listed(&MIGRATIONS, kind, fetch).await
            }
            Kind::Placements => {
                self.listed(&PLACEMENTS, kind, async |it| Ok(client.placement(it).await?)).await
            }
            Kind::Rules => self.listed(&RULES, kind, async |it| Ok(client.rule(it).await?)).await,
            Kind::Volumes => {
                self.listed(&VOLUMES, kind, async |it| Ok(client.volume(it).await?)).await
            }
            Kind::Services => {
                self.listed(&SERVICES, kind, async |it| Ok(client.service(it).await?)).await
            }
            Kind::Tasks => {
                let [service] = &self.objects[..] else {
                    bail!("name one service, as in `berth task list web`")
                };
                let tasks =
                    self.pages(kind, async |query, _| client.tasks(service, query).await).await?;
                render_list(&TASKS, tasks, self.format)
            }
            Kind::Risks => {
                ensure!(self.objects.len() < 2, "name one risk, or list them all");
                risks::render(client, self.objects.first().map(String::as_str), self.format).await
            }
            Kind::Secrets => self.secrets(&SECRETS, kind, SecretKind::Secret).await,
            Kind::Configs => self.secrets(&CONFIGS, kind, SecretKind::Config).await,
            Kind::EndpointNetworks => self.endpoint_networks().await,
            Kind::ContainerNetworks => {
                let endpoint = self.endpoint().await?;
                let page = async |query: &ListQuery, _: &ListOptions| {
                    client.container_networks(&endpoint, query).await
                };
                self.among(&CONTAINER_NETWORKS, kind, self.pages(kind, page).await?)
            }
            Kind::VolumeStores => {
                let endpoint = self.endpoint().await?;
                let page = async |query: &ListQuery, _: &ListOptions| {
                    client.volume_stores(&endpoint, query).await
                };
                self.among(&VOLUME_STORES, kind, self.pages(kind, page).await?)
            }
            Kind::VolumeSchedules => {
                let endpoint = self.endpoint().await?;
                let page = async |query: &ListQuery, _: &ListOptions| {
                    client.volume_schedules(&endpoint, query).await
                };
                self.among(&VOLUME_SCHEDULES, kind, self.pages(kind, page).await?)
            }
            Kind::Incidents if self.objects.is_empty() => {
                let all = self.pages(kind, async |query, _| client.incidents(query).await).await?;
                render_list(&INCIDENTS, all, self.format)
            }
            Kind::Incidents => {
                self.named(&INCIDENTS, async |it| Ok(client.incident(number(it, kind)?).await?))
                    .await
            }
            Kind::Tokens => {
                let all = self.pages(kind, async |query, _| client.tokens(query).await).await?;
                self.among(&token::TOKENS, kind, all)
            }
            Kind::Replicas => {
                self.among(&replica::REPLICAS, kind, replica::list(client).await?.items)
            }
            Kind::Holds => self.among(&hold::HOLDS, kind, client.holds().await?.items),
            Kind::Users => self.among(&user::CREDENTIALS, kind, client.credentials().await?.items),
            Kind::ReplacedDisks => {
                let view = client.replaced_disks().await?;
                view.warnings
                    .iter()
                    .for_each(|it| progress::line(&format!("warning: cannot read {it}")));
                self.among(&REPLACED_DISKS, kind, view.items)
            }
        }
    }

    async fn endpoint(&self) -> Result<String> {
        default_endpoint::or_default(self.client, self.filters.endpoint.clone()).await
    }

    async fn secrets(
        &self,
        columns: &Columns<SecretView>,
        kind: Kind,
        stored: SecretKind,
    ) -> Result<String> {
        if !self.objects.is_empty() {
            return self.named(columns, async |it| Ok(self.client.secret(stored, it).await?)).await;
        }
        let all = self
            .pages(kind, async |query, options| self.client.secrets(stored, query, options).await)
            .await?;
        render_list(columns, all, self.format)
    }

    /// Fetches the pod whose container VM has this name, id or id prefix.
    async fn pod(&self, name: &str) -> Result<PodView> {
        let vm = self.client.container_vm(name).await?;
        let query = ListQuery {
            labels: vec![format!("{POD_LABEL}={}", vm.name)],
            endpoint: Some(vm.meta.endpoint),
            stale: self.stale,
            ..ListQuery::default()
        };
        let pod = self.client.pods(&query).await?.items.pop();
        pod.with_context(|| format!("container VM `{name}` is not a pod; use `berth get vm`"))
    }

    /// Renders an endpoint's networks, or those given as `name` or `endpoint/name`.
    async fn endpoint_networks(&self) -> Result<String> {
        let client = self.client;
        if !self.objects.is_empty() {
            let fetch = async |name: &str| match name.split_once('/') {
                Some((endpoint, name)) => Ok(client.endpoint_network(endpoint, name).await?),
                None => Ok(client.endpoint_network(&self.endpoint().await?, name).await?),
            };
            return self.named(&ENDPOINT_NETWORKS, fetch).await;
        }
        let endpoint = self.endpoint().await?;
        let page = async |query: &ListQuery, options: &ListOptions| {
            client.endpoint_networks(&endpoint, query, options).await
        };
        render_list(
            &ENDPOINT_NETWORKS,
            self.pages(Kind::EndpointNetworks, page).await?,
            self.format,
        )
    }

    /// Renders the named objects, or else the list.
    async fn listed<T: Listed + Serialize>(
        &self,
        columns: &Columns<T>,
        kind: Kind,
        fetch: impl AsyncFn(&str) -> Result<T>,
    ) -> Result<String> {
        if !self.objects.is_empty() {
            return self.named(columns, fetch).await;
        }
        let all = self
            .pages(kind, async |query, options| self.client.list::<T>(query, options).await)
            .await?;
        render_list(columns, all, self.format)
    }

    async fn named<T: Serialize>(
        &self,
        columns: &Columns<T>,
        fetch: impl AsyncFn(&str) -> Result<T>,
    ) -> Result<String> {
        if let [only] = &self.objects[..] {
            return one(columns, &fetch(only).await?, self.format);
        }
        let mut all = Vec::new();
        for name in &self.objects {
            all.push(fetch(name).await?);
        }
        render_list(columns, all, self.format)
    }

    /// Like `listed`, for a kind that the API can only list. A user is the list of their credentials.
    fn among<T: Serialize>(
        &self,
        columns: &Columns<T>,
        kind: Kind,
        mut all: Vec<T>,
    ) -> Result<String> {
        let is_named = |item: &T, name: &str| {
            let item = serde_json::to_value(item).unwrap_or_default();
            let is_id = item["id"]
                .as_str()
                .is_some_and(|id| id == name || name.len() >= PREFIX_MIN && id.starts_with(name))
                || item["id"].as_u64().is_some_and(|id| name.parse() == Ok(id));
            if kind == Kind::Users {
                item["holder"] == name
            } else {
                is_id || item["name"] == name || item["label"] == name
            }
        };
        if let Some(name) =
            self.objects.iter().find(|name| !all.iter().any(|it| is_named(it, name)))
        {
            let noun = nouns::of(kind).name;
            bail!("there is no {noun} `{name}`; see `berth {noun} list`");
        }
        all.retain(|it| {
            self.objects.is_empty() || self.objects.iter().any(|name| is_named(it, name))
        });
        match (&self.objects[..], &all[..]) {
            ([_], [only]) if kind != Kind::Users => one(columns, only, self.format),
            _ => render_list(columns, all, self.format),
        }
    }

    /// Fetches pages until the list ends or `--limit` is reached.
    async fn pages<T: Serialize>(
        &self,
        kind: Kind,
        page: impl AsyncFn(&ListQuery, &ListOptions) -> Result<ListView<T>, ClientError>,
    ) -> Result<Vec<T>> {
        let (mut query, options, selectors) = self.filters.query(kind, self.stale);
        let (limit, mut items) = (self.filters.limit.unwrap_or(u32::MAX), Vec::new());
        query.limit = Some(if selectors.is_empty() { limit.min(PAGE_MAX) } else { PAGE_MAX });
        loop {
            let list = page(&query, &options).await?;
            for item in list.items {
                if super::labels::match_all(&selectors, kind, &item)? {
                    items.push(item);
                }
            }
            query.page = list.next;
            if query.page.is_none() || items.len() >= limit as usize {
                self.has_more.set(query.page.is_some() || items.len() > limit as usize);
                items.truncate(limit as usize);
                selectors
                    .iter()
                    .filter(|_| items.is_empty())
                    .try_for_each(|it| it.check_syntax())?;
                return Ok(items);
            }
        }
    }
}

fn number(name: &str, kind: Kind) -> Result<u64> {
    name.parse().ok().with_context(|| format!("`{name}` is no {} number", nouns::of(kind).name))
}
