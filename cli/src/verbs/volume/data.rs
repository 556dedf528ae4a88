//! The commands that take a directory, project or endpoint in place of a volume, and their lists.

use super::jobs;
use crate::project::local;
use crate::verbs::connection::Connection;
use crate::verbs::default_endpoint;
use crate::verbs::get::{self, Columns};
use crate::verbs::output::{self, Format};
use crate::verbs::rejection::with_host_reasons;
use anyhow::{Context, Result, anyhow, bail, ensure};
use berth_cli_base::{progress, units};
use berth_client::view::{BackupDetailsView, CoverageView, DataJob, DataJobRequest, DataJobsView};
use berth_client::{Client, WriteOptions};
use berth_model::notation::escape_line;
use berth_model::volume_data::DataName;

#[derive(Clone, Debug, clap::Args)]
pub struct Data {
    /// A volume, a directory such as ./data, project:NAME, stack:NAME, pod:NAME or endpoint:NAME.
    #[arg(id = "data", value_name = "DATA")]
    name: String,
    /// Endpoint that owns the data [default: your own, the only one, or `default`].
    #[arg(long)]
    endpoint: Option<String>,
}

const COVERAGE: Columns<CoverageView> = Columns {
    header: &["data", "projects", "size", "used", "schedules", "newest backup"],
    row: |it| {
        vec![
            title(it),
            it.projects.join(","),
            units::bytes(it.size_bytes),
            it.used_bytes.map(units::bytes).unwrap_or_default(),
            it.schedules.join(","),
            it.backed_up_at_ms.map_or("none".to_owned(), units::time),
        ]
    },
    name: |it| it.paths.first().unwrap_or(&it.volume),
};

const BACKUPS: Columns<BackupDetailsView> = Columns {
    header: &["backup", "projects", "paths", "size", "data", "note"],
    row: |it| {
        vec![
            it.backup.clone(),
            it.projects.join(","),
            it.paths.join(", "),
            units::bytes(it.size_bytes),
            units::bytes(it.data_bytes),
            it.error.clone().or(it.encrypted.then(|| "encrypted".to_owned())).unwrap_or_default(),
        ]
    },
    name: |it| &it.backup,
};

impl Data {
    /// Returns the name of the volume, if the data is an existing volume.
    pub async fn volume(&self, client: &Client) -> Result<Option<String>> {
        if self.is_path_or_group() {
            return Ok(None);
        }
        let name = match &self.endpoint {
            Some(endpoint) if !self.name.contains('/') => format!("{endpoint}/{}", self.name),
            Some(_) | None => self.name.clone(),
        };
        match client.volume(&name).await {
            Err(error) if error.problem().is_some_and(|it| it.status == 404) => Ok(None),
            found => {
                with_host_reasons(found).map(|it| Some(format!("{}/{}", it.meta.endpoint, it.name)))
            }
        }
    }

    /// Returns a volume of the data's endpoint that can run a job on `backup`.
    pub async fn any_volume(&self, client: &Client, backup: &str) -> Result<String> {
        if !self.is_path_or_group() {
            return Ok(self.volume(client).await?.unwrap_or_else(|| self.name.clone()));
        }
        let endpoint = endpoint(client, self.endpoint.clone(), Some(&parse(&self.name)?)).await?;
        let disks = client.coverage(&endpoint).await?.items;
        let own = disks.iter().find(|it| backup.split('/').next() == Some(&it.volume));
        let disk = own
            .or(disks.first())
            .context("the job needs a volume of the endpoint; create one, and name it")?;
        Ok(format!("{endpoint}/{}", disk.volume))
    }

    fn is_path_or_group(&self) -> bool {
        self.name.starts_with(['.', '/']) || self.name.contains(':')
    }

    /// Starts the job on each disk of the data.
    pub async fn start(&self, client: &Client, job: DataJob) -> Result<DataJobsView> {
        let name = self.volume(client).await?.unwrap_or_else(|| self.name.clone());
        let (owner, data) = match name.split_once('/').filter(|_| !name.starts_with(['.', '/'])) {
            Some((owner, name)) => (Some(owner.to_owned()), parse(name)?),
            None => (self.endpoint.clone(), parse(&name)?),
        };
        let endpoint = endpoint(client, owner, Some(&data)).await?;
        let request = DataJobRequest { data: data.to_string(), job };
        with_host_reasons(client.start_data_jobs(&endpoint, &request, &WriteOptions::NONE).await)
            .with_context(|| format!("cannot start the job on `{}`", self.name))
    }
}

/// Reads a name, in which a path may be relative.
pub fn parse(text: &str) -> Result<DataName> {
    let text = if text.starts_with(['.', '/']) {
        local::absolute(text.as_ref())?
    } else {
        text.to_owned()
    };
    text.parse().map_err(|why: String| anyhow!(why))
}

pub async fn endpoint(
    client: &Client,
    named: Option<String>,
    data: Option<&DataName>,
) -> Result<String> {
    match (named, data) {
        (Some(name), _) => Ok(name),
        (None, Some(DataName::Endpoint(name))) => Ok(name.clone()),
        (None, _) => default_endpoint::find(client).await,
    }
}

/// Waits for the jobs if `waits` is set, prints each result, and fails if any job has.
pub async fn finish(
    client: &Client,
    mut all: DataJobsView,
    waits: bool,
    format: Format,
) -> Result<()> {
    print_warnings(&all);
    for job in all.jobs.iter_mut().filter(|_| waits) {
        let Some(volume) = job.volume.take() else { continue };
        let report = |percent| {
            progress::line(&format!("{}: {percent} %", escape_line(&job.data)));
            Ok(())
        };
        let ended = tokio::select! {
            ended = jobs::wait(client, volume, report) => ended,
            _ = tokio::signal::ctrl_c() => bail!("interrupted; the jobs continue, and `berth get volumes` shows them"),
        };
        match ended {
            Ok(volume) => job.volume = Some(volume),
            Err(error) => job.error = Some(format!("{error:#}")),
        }
    }
    let rows = all.jobs.iter().map(|job| {
        let result = match (&job.error, &job.volume) {
            (Some(error), _) => format!("failed: {error}"),
            (None, None) => "not started".to_owned(),
            (None, Some(_)) if !waits => "started".to_owned(),
            (None, Some(it)) => {
                it.job.as_ref().and_then(|it| it.note.clone()).unwrap_or_else(|| "done".to_owned())
            }
        };
        vec![job.data.clone(), job.name.clone().unwrap_or_default(), result]
    });
    print(&all, format, &["data", "name", "result"], rows.collect())
}

pub fn print_warnings(all: &DataJobsView) {
    all.warnings.iter().for_each(|it| progress::line(&format!("warning: {}", escape_line(it))));
}

pub async fn resize(data: &Data, size_bytes: u64, connection: &Connection) -> Result<()> {
    let all = data.start(&connection.client()?, DataJob::Resize { size_bytes }).await?;
    let rows = all.jobs.iter().map(|job| {
        let size = job.volume.as_ref().map(|it| units::bytes(it.size_bytes));
        vec![job.data.clone(), size.or(job.error.clone()).unwrap_or_default()]
    });
    print(&all, connection.output, &["data", "size"], rows.collect())
}

fn print(
    all: &DataJobsView,
    format: Format,
    header: &[&str],
    rows: Vec<Vec<String>>,
) -> Result<()> {
    match format {
        Format::Table => output::table(header, rows)?,
        Format::Json | Format::Yaml => output::structured(format, all)?,
    }
    let failed = all.jobs.iter().filter(|it| it.error.is_some()).count();
    ensure!(failed == 0, "{failed} of {} jobs failed", all.jobs.len());
    Ok(())
}

pub async fn coverage(named: Option<String>, connection: &Connection) -> Result<()> {
    let client = connection.client()?;
    let list = client.coverage(&endpoint(&client, named, None).await?).await?;
    get::print_all(&COVERAGE, list.items, connection.output)
}

pub async fn backups(
    named: Option<String>,
    store: &str,
    source: Option<&str>,
    connection: &Connection,
) -> Result<()> {
    let client = connection.client()?;
    let endpoint = endpoint(&client, named, None).await?;
    let list = client.backup_details(&endpoint, store, source).await;
    // A cell that is not upgraded has only the names.
    if list.is_err()
        && source.is_none()
        && let Ok(names) = client.backups(&endpoint, store).await
    {
        return get::print_all(&get::BACKUPS, names.items, connection.output);
    }
    let list =
        with_host_reasons(list).with_context(|| format!("cannot list the backups in {store}"))?;
    get::print_all(&BACKUPS, list.items, connection.output)
}

pub fn title(disk: &CoverageView) -> String {
    if disk.paths.is_empty() { disk.volume.clone() } else { disk.paths.join(", ") }
}
