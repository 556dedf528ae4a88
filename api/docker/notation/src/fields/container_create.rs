//! Field rules for `POST /containers/create`: `Config`, `HostConfig` and `NetworkingConfig`.

use super::Default::Text;
use super::Rule::{Honoured, Ignored, Never, NotYet, Weighed, Within};
use super::network_connect::LINK_LOCAL;
use super::{Field, FieldRefusal};
use crate::pod_advice;
use serde_json::Value;

const BLOCK_IO: &str = "disk weights are not implemented; set limits with --device-read-bps, \
     --device-write-bps, --device-read-iops or --device-write-iops";
const MEMORY_SET: &str = "a container VM has one memory node, number 0; leave --cpuset-mems out";
const REALTIME: &str = "real-time scheduling is not available; leave the --cpu-rt options out";
pub const WINDOWS: &str = "berth runs Linux containers; leave this Windows option out";
const SHARED_KERNEL: &str = concat!(
    "a container VM has its own kernel and shares no namespace with its host or with other \
     container VMs; leave this option out, or ",
    pod_advice!()
);
const PARENT_CGROUP: &str = concat!(
    "a container VM has its own kernel and cannot be given a parent cgroup on its host; set its \
     limits with --cpus, --cpu-shares and --memory, or ",
    pod_advice!()
);
pub const MOUNTS: &str = "mounts of this type are not implemented; put the data into the image or into \
     a volume";

const HOST_NETWORK: &str = concat!(
    "a container VM cannot share its host's network: it has its own kernel; use the default \
     network, or ",
    pod_advice!()
);
const SHARED_NETWORK: &str = concat!(
    "containers in separate VMs cannot share a network namespace; connect them to one network, or ",
    pod_advice!()
);
pub const NAMED_PIPE: &str = "named pipes exist only on Windows; use a published port";

pub const CONTAINER_CREATE: &[Field] = &[
    Field("Hostname", Honoured),
    Field("Domainname", Honoured),
    Field("User", Honoured),
    Field("AttachStdin", Honoured),
    Field("AttachStdout", Honoured),
    Field("AttachStderr", Honoured),
    Field("ExposedPorts", Honoured),
    Field("Tty", Honoured),
    Field("OpenStdin", Honoured),
    Field("StdinOnce", Honoured),
    Field("Env", Honoured),
    Field("Cmd", Honoured),
    Field("Healthcheck", Honoured),
    Field("Healthcheck.Test", Honoured),
    Field("Healthcheck.Interval", Honoured),
    Field("Healthcheck.Timeout", Honoured),
    Field("Healthcheck.Retries", Honoured),
    Field("Healthcheck.StartPeriod", Honoured),
    Field("Healthcheck.StartInterval", Honoured),
    Field("ArgsEscaped", Ignored),
    Field("Image", Honoured),
    Field("Volumes", Honoured),
    Field("WorkingDir", Honoured),
    Field("Entrypoint", Honoured),
    Field("NetworkDisabled", Honoured),
    Field("MacAddress", Honoured),
    Field("OnBuild", Honoured),
    Field("Labels", Honoured),
    Field("StopSignal", Honoured),
    Field("StopTimeout", Honoured),
    Field("Shell", Honoured),
    Field("HostConfig", Honoured),
    Field("HostConfig.CpuShares", Honoured),
    Field("HostConfig.Memory", Honoured),
    Field("HostConfig.CgroupParent", Never(PARENT_CGROUP, &[])),
    Field("HostConfig.BlkioWeight", NotYet(BLOCK_IO, &[])),
    Field("HostConfig.BlkioWeightDevice", NotYet(BLOCK_IO, &[])),
    Field("HostConfig.BlkioWeightDevice[].Path", Within),
    Field("HostConfig.BlkioWeightDevice[].Weight", Within),
    Field("HostConfig.BlkioDeviceReadBps", Honoured),
    Field("HostConfig.BlkioDeviceReadBps[].Path", Honoured),
    Field("HostConfig.BlkioDeviceReadBps[].Rate", Honoured),
    Field("HostConfig.BlkioDeviceWriteBps", Honoured),
    Field("HostConfig.BlkioDeviceWriteBps[].Path", Honoured),
    Field("HostConfig.BlkioDeviceWriteBps[].Rate", Honoured),
    Field("HostConfig.BlkioDeviceReadIOps", Honoured),
    Field("HostConfig.BlkioDeviceReadIOps[].Path", Honoured),
    Field("HostConfig.BlkioDeviceReadIOps[].Rate", Honoured),
    Field("HostConfig.BlkioDeviceWriteIOps", Honoured),
    Field("HostConfig.BlkioDeviceWriteIOps[].Path", Honoured),
    Field("HostConfig.BlkioDeviceWriteIOps[].Rate", Honoured),
    Field("HostConfig.CpuPeriod", Honoured),
    Field("HostConfig.CpuQuota", Honoured),
    Field("HostConfig.CpuRealtimePeriod", Never(REALTIME, &[])),
    Field("HostConfig.CpuRealtimeRuntime", Never(REALTIME, &[])),
    Field("HostConfig.CpusetCpus", Honoured),
    Field("HostConfig.CpusetMems", Weighed(check_memory_nodes)),
    Field("HostConfig.Devices", Honoured),
    Field("HostConfig.Devices[].PathOnHost", Honoured),
    Field("HostConfig.Devices[].PathInContainer", Honoured),
    Field("HostConfig.Devices[].CgroupPermissions", Honoured),
    Field("HostConfig.DeviceCgroupRules", Honoured),
    Field(
        "HostConfig.DeviceRequests",
        NotYet("GPUs and other device requests are not available; leave --gpus out", &[]),
    ),
    Field("HostConfig.DeviceRequests[].Driver", Within),
    Field("HostConfig.DeviceRequests[].Count", Within),
    Field("HostConfig.DeviceRequests[].DeviceIDs", Within),
    Field("HostConfig.DeviceRequests[].Capabilities", Within),
    Field("HostConfig.DeviceRequests[].Options", Within),
    Field(
        "HostConfig.KernelMemoryTCP",
        Never("Linux has removed this limit; use --memory, which includes kernel memory", &[]),
    ),
    Field("HostConfig.MemoryReservation", Honoured),
    Field("HostConfig.MemorySwap", Honoured),
    Field("HostConfig.MemorySwappiness", Honoured),
    Field("HostConfig.NanoCpus", Honoured),
    Field(
        "HostConfig.OomKillDisable",
        Never(
            "the guest kernel must kill a process when memory runs out; raise the limit with \
             --memory",
            &[],
        ),
    ),
    Field("HostConfig.Init", Honoured),
    Field("HostConfig.PidsLimit", Honoured),
    Field("HostConfig.Ulimits", Honoured),
    Field("HostConfig.Ulimits[].Name", Honoured),
    Field("HostConfig.Ulimits[].Soft", Honoured),
    Field("HostConfig.Ulimits[].Hard", Honoured),
    Field("HostConfig.CpuCount", Ignored),
    Field("HostConfig.CpuPercent", Ignored),
    Field("HostConfig.IOMaximumIOps", Never(WINDOWS, &[])),
    Field("HostConfig.IOMaximumBandwidth", Never(WINDOWS, &[])),
    Field("HostConfig.Binds", Honoured),
    Field("HostConfig.ContainerIDFile", Honoured),
    Field("HostConfig.LogConfig", Honoured),
    Field("HostConfig.LogConfig.Type", Honoured),
    Field("HostConfig.LogConfig.Config", Honoured),
    Field("HostConfig.NetworkMode", Weighed(check_network_mode)),
    Field("HostConfig.PortBindings", Honoured),
    Field("HostConfig.RestartPolicy", Honoured),
    Field("HostConfig.RestartPolicy.Name", Honoured),
    Field("HostConfig.RestartPolicy.MaximumRetryCount", Honoured),
    Field("HostConfig.AutoRemove", Honoured),
    Field("HostConfig.VolumeDriver", Honoured),
    Field("HostConfig.VolumesFrom", Honoured),
    Field("HostConfig.Mounts", Weighed(check_mounts)),
    Field("HostConfig.Mounts[].Target", Within),
    Field("HostConfig.Mounts[].Source", Within),
    Field("HostConfig.Mounts[].Type", Within),
    Field("HostConfig.Mounts[].ReadOnly", Within),
    Field("HostConfig.Mounts[].Consistency", Within),
    Field("HostConfig.Mounts[].BindOptions", Within),
    Field("HostConfig.Mounts[].BindOptions.Propagation", Within),
    Field("HostConfig.Mounts[].BindOptions.NonRecursive", Within),
    Field("HostConfig.Mounts[].BindOptions.CreateMountpoint", Within),
    Field("HostConfig.Mounts[].BindOptions.ReadOnlyNonRecursive", Within),
    Field("HostConfig.Mounts[].BindOptions.ReadOnlyForceRecursive", Within),
    Field("HostConfig.Mounts[].VolumeOptions", Within),
    Field("HostConfig.Mounts[].VolumeOptions.NoCopy", Within),
    Field("HostConfig.Mounts[].VolumeOptions.Labels", Within),
    Field("HostConfig.Mounts[].VolumeOptions.DriverConfig", Within),
    Field("HostConfig.Mounts[].VolumeOptions.DriverConfig.Name", Within),
    Field("HostConfig.Mounts[].VolumeOptions.DriverConfig.Options", Within),
    Field("HostConfig.Mounts[].VolumeOptions.Subpath", Within),
    Field("HostConfig.Mounts[].ImageOptions", Within),
    Field("HostConfig.Mounts[].ImageOptions.Subpath", Within),
    Field("HostConfig.Mounts[].TmpfsOptions", Within),
    Field("HostConfig.Mounts[].TmpfsOptions.SizeBytes", Within),
    Field("HostConfig.Mounts[].TmpfsOptions.Mode", Within),
    Field("HostConfig.Mounts[].TmpfsOptions.Options", Within),
    Field("HostConfig.ConsoleSize", Honoured),
    Field("HostConfig.Annotations", Honoured),
    Field("HostConfig.CapAdd", Honoured),
    Field("HostConfig.CapDrop", Honoured),
    Field("HostConfig.CgroupnsMode", Never(SHARED_KERNEL, &[Text("private")])),
    Field("HostConfig.Dns", Honoured),
    Field("HostConfig.DnsOptions", Honoured),
    Field("HostConfig.DnsSearch", Honoured),
    Field("HostConfig.ExtraHosts", Honoured),
    Field("HostConfig.GroupAdd", Honoured),
    Field("HostConfig.IpcMode", Never(SHARED_KERNEL, &[Text("private")])),
    Field("HostConfig.Cgroup", Never(SHARED_KERNEL, &[])),
    Field("HostConfig.Links", Honoured),
    Field("HostConfig.OomScoreAdj", Honoured),
    Field("HostConfig.PidMode", Never(SHARED_KERNEL, &[])),
    Field("HostConfig.Privileged", Honoured),
    Field("HostConfig.PublishAllPorts", Honoured),
    Field("HostConfig.ReadonlyRootfs", Honoured),
    Field("HostConfig.SecurityOpt", Honoured),
    Field("HostConfig.StorageOpt", Honoured),
    Field("HostConfig.Tmpfs", Honoured),
    Field("HostConfig.UTSMode", Never(SHARED_KERNEL, &[])),
    Field("HostConfig.UsernsMode", Never(SHARED_KERNEL, &[])),
    Field("HostConfig.ShmSize", Honoured),
    Field("HostConfig.Sysctls", Honoured),
    Field("HostConfig.Runtime", Weighed(check_runtime)),
    Field("HostConfig.Isolation", Weighed(check_isolation)),
    Field("HostConfig.MaskedPaths", Honoured),
    Field("HostConfig.ReadonlyPaths", Honoured),
    Field("NetworkingConfig", Honoured),
    Field("NetworkingConfig.EndpointsConfig", Weighed(check_networks)),
    Field("NetworkingConfig.EndpointsConfig{}.IPAMConfig", Honoured),
    Field("NetworkingConfig.EndpointsConfig{}.IPAMConfig.IPv4Address", Honoured),
    Field("NetworkingConfig.EndpointsConfig{}.IPAMConfig.IPv6Address", Honoured),
    Field("NetworkingConfig.EndpointsConfig{}.IPAMConfig.LinkLocalIPs", Never(LINK_LOCAL, &[])),
    Field("NetworkingConfig.EndpointsConfig{}.Links", Honoured),
    Field("NetworkingConfig.EndpointsConfig{}.MacAddress", Honoured),
    Field("NetworkingConfig.EndpointsConfig{}.Aliases", Honoured),
    Field("NetworkingConfig.EndpointsConfig{}.DriverOpts", Honoured),
    Field("NetworkingConfig.EndpointsConfig{}.GwPriority", Honoured),
    Field("NetworkingConfig.EndpointsConfig{}.NetworkID", Ignored),
    Field("NetworkingConfig.EndpointsConfig{}.EndpointID", Ignored),
    Field("NetworkingConfig.EndpointsConfig{}.Gateway", Ignored),
    Field("NetworkingConfig.EndpointsConfig{}.IPAddress", Ignored),
    Field("NetworkingConfig.EndpointsConfig{}.IPPrefixLen", Ignored),
    Field("NetworkingConfig.EndpointsConfig{}.IPv6Gateway", Ignored),
    Field("NetworkingConfig.EndpointsConfig{}.GlobalIPv6Address", Ignored),
    Field("NetworkingConfig.EndpointsConfig{}.GlobalIPv6PrefixLen", Ignored),
    Field("NetworkingConfig.EndpointsConfig{}.DNSNames", Ignored),
];

fn check_memory_nodes(value: &Value) -> Result<(), FieldRefusal> {
    let is_default = value.is_null() || matches!(value.as_str(), Some("" | "0"));
    if is_default { Ok(()) } else { Err(FieldRefusal::NotYet(MEMORY_SET)) }
}

/// Accepts only an empty or `default` value for `Isolation`. The field stays in the stored request,
/// because clients expect `docker inspect` to echo `default`.
fn check_isolation(value: &Value) -> Result<(), FieldRefusal> {
    match value.as_str() {
        None if value.is_null() => Ok(()),
        Some("" | "default") => Ok(()),
        Some(_) | None => Err(FieldRefusal::Never(WINDOWS)),
    }
}

/// Checks the `Runtime` field. berth has a single runtime, `vm`. Docker Engine's default runtime
/// names are also accepted, because clients use them to mean "no special runtime".
fn check_runtime(value: &Value) -> Result<(), FieldRefusal> {
    match value.as_str().unwrap_or_default() {
        "" | "vm" | "runc" | "io.containerd.runc.v2" => Ok(()),
        _ => Err(FieldRefusal::Never("every container is a virtual machine; leave --runtime out")),
    }
}

fn check_mounts(value: &Value) -> Result<(), FieldRefusal> {
    for mount in value.as_array().into_iter().flatten() {
        match mount.get("Type").and_then(Value::as_str) {
            // A mount without a type is refused later, with Docker Engine's message.
            Some("bind" | "tmpfs" | "volume") | None => {}
            Some("npipe") => return Err(FieldRefusal::Never(NAMED_PIPE)),
            Some(_) => return Err(FieldRefusal::NotYet(MOUNTS)),
        }
    }
    Ok(())
}

fn check_network_mode(value: &Value) -> Result<(), FieldRefusal> {
    match value.as_str().unwrap_or_default() {
        "host" => Err(FieldRefusal::Never(HOST_NETWORK)),
        mode if mode.starts_with("container:") => Err(FieldRefusal::Never(SHARED_NETWORK)),
        _ => Ok(()),
    }
}

fn check_networks(value: &Value) -> Result<(), FieldRefusal> {
    let names = value.as_object().into_iter().flat_map(|networks| networks.keys());
    for name in names {
        check_network_mode(&Value::String(name.clone()))?;
    }
    Ok(())
}
