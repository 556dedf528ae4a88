//! `berth place`, `release` and `extend`: placement decisions and reservations.

use super::demand::{DemandArguments, parse_label};
use crate::verbs::connection::Connection;
use crate::verbs::get;
use crate::verbs::output::{self, Format};
use crate::verbs::rejection::with_host_reasons;
use anyhow::{Context, Result, ensure};
use berth_cli_base::units::{parse_bytes, parse_positive_seconds};
use berth_client::WriteOptions;
use berth_client::view::{
    DecisionView, DiskRequest, ExtendRequest, PlacementItem, PlacementRequest, PlacementsView,
};
use berth_model::IdempotencyKey;

/// Compute a placement, and optionally reserve it.
///
/// Nothing is reserved without --reserve. The exit status is non-zero if any request cannot be
/// placed.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth place --cpus 2 --memory 4g\n  \
    berth place --memory 1g --count 3 --gang --reserve --hold 10m")]
pub struct Arguments {
    #[command(flatten)]
    demand: DemandArguments,
    /// Number of identical requests, 1 to 4096.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=4096))]
    count: u32,
    /// Place all requests or none (gang scheduling).
    #[arg(long)]
    gang: bool,
    /// Additional disk, as name=size or name=size@datastore (repeatable).
    #[arg(long = "volume", value_name = "NAME=SIZE", value_parser = parse_disk)]
    disks: Vec<DiskRequest>,
    /// Network that the host must reach (repeatable).
    #[arg(long = "network", value_name = "NAME")]
    networks: Vec<String>,
    /// Label for placement rules to match, as name=value (repeatable).
    #[arg(long, short, value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// Endpoint that owns the placement [default: system].
    #[arg(long)]
    endpoint: Option<String>,
    /// Reserve the capacity.
    #[arg(long)]
    reserve: bool,
    /// Duration of the reservation, such as 30s, 10m, 2h or 1d [default: until released].
    #[arg(long, value_name = "TIME", value_parser = parse_positive_seconds, requires = "reserve")]
    hold: Option<u64>,
    /// Time to wait for free capacity, such as 30s or 5m.
    #[arg(long, value_name = "TIME", value_parser = parse_positive_seconds)]
    wait: Option<u64>,
    /// Maximum number of hosts to show rejection reasons for.
    #[arg(long, value_name = "HOSTS", default_value_t = 16)]
    explain: u32,
    /// Key that makes retries safe: requests with the same key return the same reservations.
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<IdempotencyKey>,
    #[command(flatten)]
    connection: Connection,
}

/// Release reservations.
#[derive(Clone, Debug, clap::Args)]
pub struct ReleaseArguments {
    /// IDs of the reservations.
    #[arg(required = true)]
    reservations: Vec<String>,
    #[command(flatten)]
    connection: Connection,
}

/// Extend a reservation.
#[derive(Clone, Debug, clap::Args)]
pub struct ExtendArguments {
    /// ID of the reservation.
    reservation: String,
    /// New duration from now, such as 10m or 2h [default: until released].
    #[arg(long, value_name = "TIME", value_parser = parse_positive_seconds)]
    hold: Option<u64>,
    #[command(flatten)]
    connection: Connection,
}

/// Parses a disk written as `name=size`, or `name=size@datastore` to require a datastore.
fn parse_disk(text: &str) -> Result<DiskRequest, String> {
    let invalid = || format!("`{text}` is not a disk; write it as data=10g or data=10g@store");
    let (name, rest) = text.split_once('=').ok_or_else(invalid)?;
    let (size, datastore) = match rest.split_once('@') {
        Some((size, datastore)) => (size, Some(datastore.to_owned())),
        None => (rest, None),
    };
    let size_bytes = parse_bytes(size)?;
    Ok(DiskRequest { name: name.to_owned(), size_bytes, datastore, ..DiskRequest::default() })
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let Arguments { count, gang, connection, .. } = arguments.clone();
    let item = PlacementItem {
        demand: arguments.demand.request(),
        disks: arguments.disks,
        networks: arguments.networks,
        labels: arguments.label.into_iter().collect(),
    };
    let items = || vec![item.clone(); usize::try_from(count).unwrap_or(1)];
    let mut request = PlacementRequest {
        endpoint: arguments.endpoint,
        reserve: arguments.reserve,
        hold_seconds: arguments.hold,
        explain_hosts: Some(arguments.explain),
        ..PlacementRequest::default()
    };
    if gang {
        request.gang = Some(items());
    } else if count > 1 {
        request.batch = Some(items());
    } else {
        request.request = Some(item.clone());
    }
    let options = WriteOptions {
        wait_seconds: arguments.wait,
        key: arguments.idempotency_key,
        ..WriteOptions::default()
    };
    let response = with_host_reasons(connection.client()?.place(&request, &options).await)?;
    show(&response, connection.output)?;
    ensure!(response.refused == 0, "{} of {count} cannot be placed", response.refused);
    Ok(())
}

fn show(response: &PlacementsView, format: Format) -> Result<()> {
    if format != Format::Table {
        return output::structured(format, response);
    }
    let header = &["cluster", "host", "datastore", "numa", "reservation", "preempts"];
    let placed: Vec<Vec<String>> = response.items.iter().filter_map(row).collect();
    if !placed.is_empty() {
        output::table(header, placed)?;
    }
    let refused = response.items.iter().filter_map(|item| item.explanation.as_ref());
    // Identical placement requests in a batch are refused with the same explanation, so print each
    // distinct explanation once.
    let mut printed_summaries = Vec::new();
    for explanation in refused {
        if !printed_summaries.contains(&explanation.summary) {
            printed_summaries.push(explanation.summary.clone());
            output::text(&super::explain::refusal("a request", None, explanation))?;
        }
    }
    Ok(())
}

fn row(decision: &DecisionView) -> Option<Vec<String>> {
    let place = decision.place.as_ref()?;
    let disks = place.disks.iter().map(|disk| format!("{}:{}", disk.name, disk.datastore));
    let datastores: Vec<String> = place.datastore.iter().cloned().chain(disks).collect();
    let numa: Vec<String> = place.numa_nodes.iter().map(u16::to_string).collect();
    let victims: Vec<String> =
        decision.victims.iter().map(|victim| format!("{} {}", victim.kind, victim.id)).collect();
    Some(vec![
        place.cluster.clone(),
        place.host.clone(),
        datastores.join(","),
        numa.join(","),
        decision.id.clone().unwrap_or_default(),
        victims.join(","),
    ])
}

pub async fn release(arguments: ReleaseArguments) -> Result<()> {
    let client = arguments.connection.client()?;
    let one = async |reservation: &str| {
        with_host_reasons(client.release(reservation, &WriteOptions::default()).await)
            .with_context(|| format!("{reservation} was not released"))?;
        output::line(&format!("{reservation} released"))
    };
    crate::verbs::several::each(&arguments.reservations, one).await
}

pub async fn extend(arguments: ExtendArguments) -> Result<()> {
    let client = arguments.connection.client()?;
    let request = ExtendRequest { hold_seconds: arguments.hold };
    let response = client.extend(&arguments.reservation, &request, &WriteOptions::default()).await;
    let view = with_host_reasons(response)
        .with_context(|| format!("{} was not extended", arguments.reservation))?;
    get::print(&get::PLACEMENTS, &view, arguments.connection.output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_flag_accepts_optional_datastore_suffix() {
        let disk = parse_disk("data=10g@fast").unwrap();
        assert_eq!((disk.size_bytes, disk.datastore.as_deref()), (10 << 30, Some("fast")));
        assert!(parse_disk("data").is_err());
        assert!(parse_disk("data=x").is_err());
    }
}
