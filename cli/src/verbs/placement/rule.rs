//! `berth rule`: placement rules for affinity, anti-affinity, spreading, and host or datastore
//! selection.

use super::demand;
use crate::verbs::connection::Connection;
use crate::verbs::rejection::with_host_reasons;
use crate::verbs::{get, output, selector, warnings};
use anyhow::{Context, Result};
use berth_client::WriteOptions;
use berth_client::view::{RuleKindView, RulePut, RuleRequest};

/// Manage placement rules (affinity and anti-affinity).
///
/// `berth get rules` lists the rules.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Create a placement rule.
    #[command(after_help = "Examples:\n  \
        berth rule create web-apart --select app=web apart host\n  \
        berth rule create db-racks --select app=db --weight 100 spread domain:rack\n  \
        berth rule create on-ssd --select app=db datastores --class ssd")]
    Create(Create),
    /// Replace the definition of a rule.
    Replace(Replace),
    /// Delete a rule.
    Delete(Delete),
}

#[derive(Clone, Debug, clap::Args)]
pub struct Create {
    /// Name of the rule, unique in its endpoint.
    name: String,
    /// Endpoint whose container VMs the rule applies to [default: all endpoints].
    #[arg(long)]
    endpoint: Option<String>,
    /// Label of the rule itself, as name=value (repeatable).
    #[arg(long, short, value_parser = demand::parse_label)]
    label: Vec<(String, String)>,
    #[command(flatten)]
    terms: Terms,
    #[command(flatten)]
    connection: Connection,
    #[command(subcommand)]
    kind: Kind,
}

#[derive(Clone, Debug, clap::Args)]
pub struct Replace {
    /// Name or ID of the rule.
    rule: String,
    #[command(flatten)]
    terms: Terms,
    #[command(flatten)]
    connection: Connection,
    #[command(subcommand)]
    kind: Kind,
}

#[derive(Clone, Debug, clap::Args)]
pub struct Delete {
    /// Names or IDs of the rules.
    #[arg(required = true)]
    rules: Vec<String>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Clone, Debug, clap::Args)]
struct Terms {
    /// Label selector for container VMs: app=web, app=web,api, app!=web, app, !app, or kubectl
    /// syntax. If repeated, all selectors must match [default: all container VMs].
    #[arg(long, short, value_name = "TERM", value_parser = selector::parse)]
    select: Vec<selector::Terms>,
    /// Apply the rule separately to each group of container VMs with the same value of this label.
    #[arg(long, value_name = "LABEL")]
    each: Option<String>,
    /// Make the rule a preference, with this cost per violation, 1 to 1000 [default: the rule is
    /// required].
    #[arg(long)]
    weight: Option<u16>,
}

/// SCOPE is host, cluster, datastore, or a level of fault domains such as domain:rack.
#[derive(Clone, Debug, clap::Subcommand)]
enum Kind {
    /// Place all selected VMs in the same SCOPE (affinity).
    Together {
        /// host, cluster, datastore, or a fault domain level such as domain:rack.
        scope: String,
    },
    /// Place no two selected VMs in the same SCOPE (anti-affinity).
    Apart {
        /// host, cluster, datastore, or a fault domain level such as domain:rack.
        scope: String,
        /// Allow VMs with the same value of this label to share a SCOPE.
        #[arg(long, value_name = "LABEL")]
        unless_same: Option<String>,
    },
    /// Place at most COUNT selected VMs in the same SCOPE.
    AtMost {
        /// host, cluster, datastore, or a fault domain level such as domain:rack.
        scope: String,
        /// Maximum number of selected VMs in one SCOPE.
        count: u32,
    },
    /// Spread the selected VMs evenly over SCOPE.
    Spread {
        /// host, cluster, datastore, or a fault domain level such as domain:rack.
        scope: String,
        /// Maximum difference in VM count between the fullest and the emptiest SCOPE.
        #[arg(default_value_t = 1)]
        max_skew: u32,
    },
    /// Place the selected VMs in a SCOPE that has a VM matching --with.
    Near {
        /// host, cluster, datastore, or a fault domain level such as domain:rack.
        scope: String,
        /// Label selector for the VMs to be near (repeatable).
        #[arg(long, value_name = "TERM", required = true, value_parser = selector::parse)]
        with: Vec<selector::Terms>,
    },
    /// Keep the selected VMs out of any SCOPE with a VM matching --from.
    Away {
        /// host, cluster, datastore, or a fault domain level such as domain:rack.
        scope: String,
        /// Label selector for the VMs to avoid (repeatable).
        #[arg(long, value_name = "TERM", required = true, value_parser = selector::parse)]
        from: Vec<selector::Terms>,
    },
    /// Place the selected VMs only on matching hosts.
    Hosts {
        /// Host names.
        names: Vec<String>,
        /// Match hosts in this cluster (repeatable).
        #[arg(long)]
        cluster: Vec<String>,
        /// Match hosts by label selector (repeatable).
        #[arg(long, value_name = "TERM", value_parser = selector::parse)]
        label: Vec<selector::Terms>,
        /// Use only hosts that do not match.
        #[arg(long)]
        not: bool,
    },
    /// Place the disks of the selected VMs only on matching datastores.
    Datastores {
        /// Datastore names.
        names: Vec<String>,
        /// Match datastores of this class.
        #[arg(long)]
        class: Option<String>,
        /// Match datastores by label selector (repeatable).
        #[arg(long, value_name = "TERM", value_parser = selector::parse)]
        label: Vec<selector::Terms>,
        /// Use only datastores that do not match.
        #[arg(long)]
        not: bool,
    },
}

impl Kind {
    fn view(self) -> RuleKindView {
        match self {
            Kind::Together { scope } => RuleKindView::Together { scope },
            Kind::Apart { scope, unless_same } => RuleKindView::Apart { scope, unless_same },
            Kind::AtMost { scope, count } => RuleKindView::AtMost { scope, count },
            Kind::Spread { scope, max_skew } => RuleKindView::Spread { scope, max_skew },
            Kind::Near { scope, with } => {
                RuleKindView::Near { scope, with: selector::joined(with) }
            }
            Kind::Away { scope, from } => {
                RuleKindView::Away { scope, from: selector::joined(from) }
            }
            Kind::Hosts { names, cluster, label, not } => RuleKindView::Hosts {
                names,
                clusters: cluster,
                labels: selector::joined(label),
                not,
            },
            Kind::Datastores { names, class, label, not } => {
                RuleKindView::Datastores { names, class, labels: selector::joined(label), not }
            }
        }
    }
}

pub async fn run(verb: Verb) -> Result<()> {
    let options = WriteOptions::default();
    match verb {
        Verb::Create(Create { name, endpoint, label, terms, connection, kind }) => {
            let request = RuleRequest {
                name,
                endpoint,
                labels: label.into_iter().collect(),
                select: selector::joined(terms.select),
                each: terms.each,
                weight: terms.weight,
                rule: kind.view(),
            };
            let client = connection.client()?;
            let response = client.create_rule(&request, &options).await;
            let view = with_host_reasons(response).context("the rule was not created")?;
            warnings::of_rule(&client, &request.rule).await;
            get::print(&get::RULES, &view, connection.output)
        }
        Verb::Replace(Replace { rule, terms, connection, kind }) => {
            let request = RulePut {
                select: selector::joined(terms.select),
                each: terms.each,
                weight: terms.weight,
                rule: kind.view(),
            };
            let client = connection.client()?;
            let response = client.replace_rule(&rule, &request, &options).await;
            let view = with_host_reasons(response)
                .with_context(|| format!("`{rule}` was not replaced"))?;
            warnings::of_rule(&client, &request.rule).await;
            get::print(&get::RULES, &view, connection.output)
        }
        Verb::Delete(Delete { rules, connection }) => {
            let client = connection.client()?;
            let one = async |name: &str| {
                with_host_reasons(client.delete_rule(name, &options).await)
                    .with_context(|| format!("`{name}` was not deleted"))?;
                output::line(&format!("{name} deleted"))
            };
            crate::verbs::several::each(&rules, one).await
        }
    }
}
