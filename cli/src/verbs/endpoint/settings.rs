//! The flags of `berth endpoint create` and `set`, and their conversion to requests.

use berth_cli_base::units::{parse_bytes, parse_cpus};
use berth_client::view::{DiskLimitsView, EndpointPolicyPatch, QuotaPatch, QuotaView};
use berth_model::PortRange;

/// Defaults for an endpoint's container VMs.
#[derive(Clone, Debug, clap::Args)]
pub struct Defaults {
    /// Default number of CPUs of a container VM, such as 2 or 0.5.
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    pub default_cpus: Option<u64>,
    /// Default memory limit of a container VM, such as 512m.
    #[arg(long, value_name = "MEMORY", value_parser = parse_bytes)]
    pub default_memory: Option<u64>,
    /// Default delta disk size of a container VM, such as 8g.
    #[arg(long, value_name = "DISK", value_parser = parse_bytes)]
    pub default_disk: Option<u64>,
    /// Cold-boot new container VMs instead of starting them from a template. They start more
    /// slowly, and share nothing with other VMs.
    #[arg(long, value_name = "WANTED")]
    pub cold_boot: Option<bool>,
    /// Show the labels berth.host, berth.cluster and berth.datastore in `docker inspect` and
    /// `docker ps`. Turn this off for tools that compare labels, such as Ansible with strict
    /// comparisons.
    #[arg(long, value_name = "SHOWN")]
    pub placement_labels: Option<bool>,
    /// Allow `docker run --privileged` and pods. A privileged container has full rights over its own
    /// guest kernel, and none on the host.
    #[arg(long, value_name = "ALLOWED")]
    pub privileged: Option<bool>,
    /// Let containers mount /var/run/docker.sock as a read-only view of the endpoint, for a proxy or
    /// a scraper. The view shows the environment variables of all its containers.
    #[arg(long, value_name = "ALLOWED")]
    pub docker_socket: Option<bool>,
    /// Image of the VM that runs `docker build`. It must have dockerd and sh. The default is
    /// docker:29-dind.
    #[arg(long, value_name = "IMAGE")]
    pub builder_image: Option<String>,
    /// Number of CPUs of the builder VM. The default is 1.
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    pub builder_cpus: Option<u64>,
    /// Memory of the builder VM. The default is 2g.
    #[arg(long, value_name = "MEMORY", value_parser = parse_bytes)]
    pub builder_memory: Option<u64>,
    /// Bytes per second that each new container VM may read from its disks, such as 100m.
    #[arg(long, value_name = "RATE", value_parser = parse_bytes)]
    disk_read_bps: Option<u64>,
    /// Bytes per second that each new container VM may write to its disks, such as 50m.
    #[arg(long, value_name = "RATE", value_parser = parse_bytes)]
    disk_write_bps: Option<u64>,
    /// Disk reads per second of each new container VM.
    #[arg(long, value_name = "RATE")]
    disk_read_iops: Option<u64>,
    /// Disk writes per second of each new container VM.
    #[arg(long, value_name = "RATE")]
    disk_write_iops: Option<u64>,
}

impl Defaults {
    /// Returns `limits` as changed by the flags.
    pub fn disk_limits(&self, mut limits: DiskLimitsView, unset: &[Setting]) -> DiskLimitsView {
        for (limit, flag, setting) in [
            (&mut limits.read_bytes_per_second, self.disk_read_bps, Setting::DiskReadBps),
            (&mut limits.write_bytes_per_second, self.disk_write_bps, Setting::DiskWriteBps),
            (&mut limits.reads_per_second, self.disk_read_iops, Setting::DiskReadIops),
            (&mut limits.writes_per_second, self.disk_write_iops, Setting::DiskWriteIops),
        ] {
            *limit = setting.patch(flag, unset).unwrap_or(*limit);
        }
        limits
    }
}

/// Resource limits of an endpoint.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Quota {
    /// Quota for CPUs, such as 16.
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    max_cpus: Option<u64>,
    /// Quota for memory, such as 32g.
    #[arg(long, value_name = "MEMORY", value_parser = parse_bytes)]
    max_memory: Option<u64>,
    /// Quota for disk space, such as 500g.
    #[arg(long, value_name = "DISK", value_parser = parse_bytes)]
    max_disk: Option<u64>,
    /// Quota for the number of container VMs (including stopped ones) and reservations.
    #[arg(long, value_name = "COUNT")]
    max_containers: Option<u32>,
}

impl Quota {
    pub fn view(self) -> QuotaView {
        QuotaView {
            cpu_millis: self.max_cpus,
            memory_bytes: self.max_memory,
            disk_bytes: self.max_disk,
            container_vms: self.max_containers,
        }
    }

    pub fn patch(self, unset: &[Setting]) -> QuotaPatch {
        QuotaPatch {
            cpu_millis: Setting::MaxCpus.patch(self.max_cpus, unset),
            memory_bytes: Setting::MaxMemory.patch(self.max_memory, unset),
            disk_bytes: Setting::MaxDisk.patch(self.max_disk, unset),
            container_vms: Setting::MaxContainers.patch(self.max_containers, unset),
        }
    }
}

/// An endpoint's policy. A flag replaces the whole setting.
#[derive(Clone, Debug, clap::Args)]
pub struct Policy {
    /// Quota for the number of images.
    #[arg(long, value_name = "COUNT")]
    max_images: Option<u32>,
    /// Quota for the total size of images, such as 50g.
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    max_image_size: Option<u64>,
    /// Quota for the number of networks that the tenant creates.
    #[arg(long, value_name = "COUNT")]
    max_networks: Option<u32>,
    /// Requests per second that the endpoint's credentials may send to each scheduler. Excess
    /// requests are delayed, then refused. A new endpoint gets 200.
    #[arg(long, value_name = "RATE", value_parser = clap::value_parser!(u32).range(1..))]
    max_requests: Option<u32>,
    /// Cluster that the endpoint may use (repeatable). A new endpoint may use all clusters.
    #[arg(long = "cluster", value_name = "CLUSTER", value_delimiter = ',')]
    clusters: Vec<String>,
    /// Cluster for containers and volumes without the label berth.cluster.
    #[arg(long, value_name = "CLUSTER")]
    default_cluster: Option<String>,
    /// Host ports to reserve for the endpoint, such as 8000-8099 (repeatable). The endpoint can
    /// then publish only these ports.
    #[arg(long = "port-range", value_name = "PORTS", value_delimiter = ',')]
    port_ranges: Vec<PortRange>,
    /// Registry that the endpoint may use, or * for any (repeatable). A new endpoint follows the
    /// scheduler's docker.registries.
    #[arg(long = "registry", value_name = "REGISTRY", value_delimiter = ',')]
    registries: Vec<String>,
    /// Datastore that receives new images. A new endpoint uses the datastore that most of its hosts
    /// reach.
    #[arg(long, value_name = "DATASTORE")]
    image_store: Option<String>,
}

/// A setting that `--unset` removes, by the name of its flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Setting {
    MaxCpus,
    MaxMemory,
    MaxDisk,
    MaxContainers,
    MaxImages,
    MaxImageSize,
    MaxNetworks,
    MaxRequests,
    Cluster,
    DefaultCluster,
    PortRange,
    Registry,
    ImageStore,
    DiskReadBps,
    DiskWriteBps,
    DiskReadIops,
    DiskWriteIops,
}

impl Setting {
    pub const QUOTAS: [Setting; 7] = [
        Setting::MaxCpus,
        Setting::MaxMemory,
        Setting::MaxDisk,
        Setting::MaxContainers,
        Setting::MaxImages,
        Setting::MaxImageSize,
        Setting::MaxNetworks,
    ];

    /// Returns the patch for this setting: `Some(Some(_))` sets it, `Some(None)` removes it, and
    /// `None` leaves it unchanged.
    fn patch<T>(self, value: Option<T>, unset: &[Setting]) -> Option<Option<T>> {
        (value.is_some() || unset.contains(&self)).then_some(value)
    }

    fn patch_list(self, values: Vec<String>, unset: &[Setting]) -> Option<Vec<String>> {
        (!values.is_empty() || unset.contains(&self)).then_some(values)
    }
}

impl Policy {
    pub fn patch(self, unset: &[Setting]) -> EndpointPolicyPatch {
        let ports = self.port_ranges.iter().map(PortRange::to_string).collect();
        let registries = self.registries.iter().map(|name| name.to_ascii_lowercase()).collect();
        let mut patch = EndpointPolicyPatch::default();
        patch.max_images = Setting::MaxImages.patch(self.max_images, unset);
        patch.max_image_bytes = Setting::MaxImageSize.patch(self.max_image_size, unset);
        patch.max_networks = Setting::MaxNetworks.patch(self.max_networks, unset);
        patch.requests_per_second = Setting::MaxRequests.patch(self.max_requests, unset);
        patch.clusters = Setting::Cluster.patch_list(self.clusters, unset);
        patch.default_cluster = Setting::DefaultCluster.patch(self.default_cluster, unset);
        patch.port_ranges = Setting::PortRange.patch_list(ports, unset);
        patch.registries = Setting::Registry.patch_list(registries, unset);
        patch.image_store = Setting::ImageStore.patch(self.image_store, unset);
        patch
    }
}
