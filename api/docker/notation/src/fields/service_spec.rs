//! Field table for the bodies of `POST /services/create` and `POST /services/{id}/update`.

use super::Default::Text;
use super::Rule::{Honoured, Never, NotYet, Weighed, Within};
use super::container_create::{MOUNTS, NAMED_PIPE, WINDOWS};
use super::{Field, FieldRefusal};
use serde_json::Value;

const CONTAINERS_ONLY: &str =
    "every task is a container VM; describe it in ContainerSpec, with the runtime container";
const CREDENTIAL_SPEC: &str =
    "credential specs exist only on Windows; pass credentials to the tasks in a secret";
const SELINUX: &str =
    "a container VM has no SELinux labels; drop capabilities with --cap-drop instead";
const SECCOMP: &str =
    "a container VM has no seccomp profiles; drop capabilities with --cap-drop instead";
const GENERIC_RESOURCES: &str =
    "tasks cannot reserve generic resources; label the hosts, and select them with --constraint";
const GLOBAL: &str = "global mode is not available; set a number of replicas, with \
     --replicas-max-per-node 1 for at most one on each host";
const JOB: &str = "jobs are not available; use docker run, or a replicated service with \
     --restart-condition on-failure";

pub const SERVICE_SPEC: &[Field] = &[
    Field("Name", Honoured),
    Field("Labels", Honoured),
    Field("TaskTemplate", Honoured),
    Field("TaskTemplate.PluginSpec", Never(CONTAINERS_ONLY, &[])),
    Field("TaskTemplate.PluginSpec.Name", Within),
    Field("TaskTemplate.PluginSpec.Remote", Within),
    Field("TaskTemplate.PluginSpec.Disabled", Within),
    Field("TaskTemplate.PluginSpec.PluginPrivilege", Within),
    Field("TaskTemplate.PluginSpec.PluginPrivilege[].Name", Within),
    Field("TaskTemplate.PluginSpec.PluginPrivilege[].Description", Within),
    Field("TaskTemplate.PluginSpec.PluginPrivilege[].Value", Within),
    Field("TaskTemplate.ContainerSpec", Honoured),
    Field("TaskTemplate.ContainerSpec.Image", Honoured),
    Field("TaskTemplate.ContainerSpec.Labels", Honoured),
    Field("TaskTemplate.ContainerSpec.Command", Honoured),
    Field("TaskTemplate.ContainerSpec.Args", Honoured),
    Field("TaskTemplate.ContainerSpec.Hostname", Honoured),
    Field("TaskTemplate.ContainerSpec.Env", Honoured),
    Field("TaskTemplate.ContainerSpec.Dir", Honoured),
    Field("TaskTemplate.ContainerSpec.User", Honoured),
    Field("TaskTemplate.ContainerSpec.Groups", Honoured),
    Field("TaskTemplate.ContainerSpec.Privileges", Honoured),
    Field("TaskTemplate.ContainerSpec.Privileges.CredentialSpec", Never(CREDENTIAL_SPEC, &[])),
    Field("TaskTemplate.ContainerSpec.Privileges.CredentialSpec.Config", Within),
    Field("TaskTemplate.ContainerSpec.Privileges.CredentialSpec.File", Within),
    Field("TaskTemplate.ContainerSpec.Privileges.CredentialSpec.Registry", Within),
    Field("TaskTemplate.ContainerSpec.Privileges.SELinuxContext", Honoured),
    Field("TaskTemplate.ContainerSpec.Privileges.SELinuxContext.Disable", Honoured),
    Field("TaskTemplate.ContainerSpec.Privileges.SELinuxContext.User", Never(SELINUX, &[])),
    Field("TaskTemplate.ContainerSpec.Privileges.SELinuxContext.Role", Never(SELINUX, &[])),
    Field("TaskTemplate.ContainerSpec.Privileges.SELinuxContext.Type", Never(SELINUX, &[])),
    Field("TaskTemplate.ContainerSpec.Privileges.SELinuxContext.Level", Never(SELINUX, &[])),
    Field("TaskTemplate.ContainerSpec.Privileges.Seccomp", Honoured),
    Field("TaskTemplate.ContainerSpec.Privileges.Seccomp.Mode", Weighed(check_seccomp)),
    Field("TaskTemplate.ContainerSpec.Privileges.Seccomp.Profile", Never(SECCOMP, &[])),
    Field("TaskTemplate.ContainerSpec.Privileges.AppArmor", Honoured),
    Field("TaskTemplate.ContainerSpec.Privileges.AppArmor.Mode", Honoured),
    Field("TaskTemplate.ContainerSpec.Privileges.NoNewPrivileges", Honoured),
    Field("TaskTemplate.ContainerSpec.TTY", Honoured),
    Field("TaskTemplate.ContainerSpec.OpenStdin", Honoured),
    Field("TaskTemplate.ContainerSpec.ReadOnly", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].Target", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].Source", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].Type", Weighed(check_mount_type)),
    Field("TaskTemplate.ContainerSpec.Mounts[].ReadOnly", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].Consistency", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].BindOptions", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].BindOptions.Propagation", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].BindOptions.NonRecursive", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].BindOptions.CreateMountpoint", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].BindOptions.ReadOnlyNonRecursive", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].BindOptions.ReadOnlyForceRecursive", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].VolumeOptions", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].VolumeOptions.NoCopy", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].VolumeOptions.Labels", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].VolumeOptions.DriverConfig", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].VolumeOptions.DriverConfig.Name", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].VolumeOptions.DriverConfig.Options", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].VolumeOptions.Subpath", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].ImageOptions", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].ImageOptions.Subpath", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].TmpfsOptions", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].TmpfsOptions.SizeBytes", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].TmpfsOptions.Mode", Honoured),
    Field("TaskTemplate.ContainerSpec.Mounts[].TmpfsOptions.Options", Honoured),
    Field("TaskTemplate.ContainerSpec.StopSignal", Honoured),
    Field("TaskTemplate.ContainerSpec.StopGracePeriod", Honoured),
    Field("TaskTemplate.ContainerSpec.HealthCheck", Honoured),
    Field("TaskTemplate.ContainerSpec.HealthCheck.Test", Honoured),
    Field("TaskTemplate.ContainerSpec.HealthCheck.Interval", Honoured),
    Field("TaskTemplate.ContainerSpec.HealthCheck.Timeout", Honoured),
    Field("TaskTemplate.ContainerSpec.HealthCheck.Retries", Honoured),
    Field("TaskTemplate.ContainerSpec.HealthCheck.StartPeriod", Honoured),
    Field("TaskTemplate.ContainerSpec.HealthCheck.StartInterval", Honoured),
    Field("TaskTemplate.ContainerSpec.Hosts", Honoured),
    Field("TaskTemplate.ContainerSpec.DNSConfig", Honoured),
    Field("TaskTemplate.ContainerSpec.DNSConfig.Nameservers", Honoured),
    Field("TaskTemplate.ContainerSpec.DNSConfig.Search", Honoured),
    Field("TaskTemplate.ContainerSpec.DNSConfig.Options", Honoured),
    Field("TaskTemplate.ContainerSpec.Secrets", Honoured),
    Field("TaskTemplate.ContainerSpec.Secrets[].File", Honoured),
    Field("TaskTemplate.ContainerSpec.Secrets[].File.Name", Honoured),
    Field("TaskTemplate.ContainerSpec.Secrets[].File.UID", Honoured),
    Field("TaskTemplate.ContainerSpec.Secrets[].File.GID", Honoured),
    Field("TaskTemplate.ContainerSpec.Secrets[].File.Mode", Honoured),
    Field("TaskTemplate.ContainerSpec.Secrets[].SecretID", Honoured),
    Field("TaskTemplate.ContainerSpec.Secrets[].SecretName", Honoured),
    Field("TaskTemplate.ContainerSpec.OomScoreAdj", Honoured),
    Field("TaskTemplate.ContainerSpec.Configs", Honoured),
    Field("TaskTemplate.ContainerSpec.Configs[].File", Honoured),
    Field("TaskTemplate.ContainerSpec.Configs[].File.Name", Honoured),
    Field("TaskTemplate.ContainerSpec.Configs[].File.UID", Honoured),
    Field("TaskTemplate.ContainerSpec.Configs[].File.GID", Honoured),
    Field("TaskTemplate.ContainerSpec.Configs[].File.Mode", Honoured),
    Field("TaskTemplate.ContainerSpec.Configs[].Runtime", Weighed(refuse_credential_spec)),
    Field("TaskTemplate.ContainerSpec.Configs[].ConfigID", Honoured),
    Field("TaskTemplate.ContainerSpec.Configs[].ConfigName", Honoured),
    Field("TaskTemplate.ContainerSpec.Isolation", Never(WINDOWS, &[Text("default")])),
    Field("TaskTemplate.ContainerSpec.Init", Honoured),
    Field("TaskTemplate.ContainerSpec.Sysctls", Honoured),
    Field("TaskTemplate.ContainerSpec.CapabilityAdd", Honoured),
    Field("TaskTemplate.ContainerSpec.CapabilityDrop", Honoured),
    Field("TaskTemplate.ContainerSpec.Ulimits", Honoured),
    Field("TaskTemplate.ContainerSpec.Ulimits[].Name", Honoured),
    Field("TaskTemplate.ContainerSpec.Ulimits[].Soft", Honoured),
    Field("TaskTemplate.ContainerSpec.Ulimits[].Hard", Honoured),
    Field("TaskTemplate.NetworkAttachmentSpec", Never(CONTAINERS_ONLY, &[])),
    Field("TaskTemplate.NetworkAttachmentSpec.ContainerID", Within),
    Field("TaskTemplate.Resources", Honoured),
    Field("TaskTemplate.Resources.Limits", Honoured),
    Field("TaskTemplate.Resources.Limits.NanoCPUs", Honoured),
    Field("TaskTemplate.Resources.Limits.MemoryBytes", Honoured),
    Field("TaskTemplate.Resources.Limits.Pids", Honoured),
    Field("TaskTemplate.Resources.Reservations", Honoured),
    Field("TaskTemplate.Resources.Reservations.NanoCPUs", Honoured),
    Field("TaskTemplate.Resources.Reservations.MemoryBytes", Honoured),
    Field("TaskTemplate.Resources.Reservations.GenericResources", NotYet(GENERIC_RESOURCES, &[])),
    Field("TaskTemplate.Resources.Reservations.GenericResources[].NamedResourceSpec", Within),
    Field("TaskTemplate.Resources.Reservations.GenericResources[].NamedResourceSpec.Kind", Within),
    Field("TaskTemplate.Resources.Reservations.GenericResources[].NamedResourceSpec.Value", Within),
    Field("TaskTemplate.Resources.Reservations.GenericResources[].DiscreteResourceSpec", Within),
    Field(
        "TaskTemplate.Resources.Reservations.GenericResources[].DiscreteResourceSpec.Kind",
        Within,
    ),
    Field(
        "TaskTemplate.Resources.Reservations.GenericResources[].DiscreteResourceSpec.Value",
        Within,
    ),
    Field("TaskTemplate.RestartPolicy", Honoured),
    Field("TaskTemplate.RestartPolicy.Condition", Honoured),
    Field("TaskTemplate.RestartPolicy.Delay", Honoured),
    Field("TaskTemplate.RestartPolicy.MaxAttempts", Honoured),
    Field("TaskTemplate.RestartPolicy.Window", Honoured),
    Field("TaskTemplate.Placement", Honoured),
    Field("TaskTemplate.Placement.Constraints", Honoured),
    Field("TaskTemplate.Placement.Preferences", Honoured),
    Field("TaskTemplate.Placement.Preferences[].Spread", Honoured),
    Field("TaskTemplate.Placement.Preferences[].Spread.SpreadDescriptor", Honoured),
    Field("TaskTemplate.Placement.MaxReplicas", Honoured),
    Field("TaskTemplate.Placement.Platforms", Honoured),
    Field("TaskTemplate.Placement.Platforms[].Architecture", Honoured),
    Field("TaskTemplate.Placement.Platforms[].OS", Honoured),
    Field("TaskTemplate.ForceUpdate", Honoured),
    Field("TaskTemplate.Runtime", Never(CONTAINERS_ONLY, &[Text("container")])),
    Field("TaskTemplate.Networks", Honoured),
    Field("TaskTemplate.Networks[].Target", Honoured),
    Field("TaskTemplate.Networks[].Aliases", Honoured),
    Field("TaskTemplate.Networks[].DriverOpts", Honoured),
    Field("TaskTemplate.LogDriver", Honoured),
    Field("TaskTemplate.LogDriver.Name", Honoured),
    Field("TaskTemplate.LogDriver.Options", Honoured),
    Field("Mode", Honoured),
    Field("Mode.Replicated", Honoured),
    Field("Mode.Replicated.Replicas", Honoured),
    Field("Mode.Global", Weighed(refuse_global)),
    Field("Mode.ReplicatedJob", Weighed(refuse_job)),
    Field("Mode.ReplicatedJob.MaxConcurrent", Within),
    Field("Mode.ReplicatedJob.TotalCompletions", Within),
    Field("Mode.GlobalJob", Weighed(refuse_job)),
    Field("UpdateConfig", Honoured),
    Field("UpdateConfig.Parallelism", Honoured),
    Field("UpdateConfig.Delay", Honoured),
    Field("UpdateConfig.FailureAction", Honoured),
    Field("UpdateConfig.Monitor", Honoured),
    Field("UpdateConfig.MaxFailureRatio", Honoured),
    Field("UpdateConfig.Order", Honoured),
    Field("RollbackConfig", Honoured),
    Field("RollbackConfig.Parallelism", Honoured),
    Field("RollbackConfig.Delay", Honoured),
    Field("RollbackConfig.FailureAction", Honoured),
    Field("RollbackConfig.Monitor", Honoured),
    Field("RollbackConfig.MaxFailureRatio", Honoured),
    Field("RollbackConfig.Order", Honoured),
    Field("Networks", Honoured),
    Field("Networks[].Target", Honoured),
    Field("Networks[].Aliases", Honoured),
    Field("Networks[].DriverOpts", Honoured),
    Field("EndpointSpec", Honoured),
    Field("EndpointSpec.Mode", Honoured),
    Field("EndpointSpec.Ports", Honoured),
    Field("EndpointSpec.Ports[].Name", Honoured),
    Field("EndpointSpec.Ports[].Protocol", Honoured),
    Field("EndpointSpec.Ports[].TargetPort", Honoured),
    Field("EndpointSpec.Ports[].PublishedPort", Honoured),
    Field("EndpointSpec.Ports[].PublishMode", Honoured),
];

fn refuse_global(value: &Value) -> Result<(), FieldRefusal> {
    refuse_unless_null(value, GLOBAL)
}

fn refuse_job(value: &Value) -> Result<(), FieldRefusal> {
    refuse_unless_null(value, JOB)
}

fn refuse_credential_spec(value: &Value) -> Result<(), FieldRefusal> {
    refuse_unless_null(value, CREDENTIAL_SPEC)
}

/// Checks a field that makes its request by its presence, even as an empty object.
fn refuse_unless_null(value: &Value, reason: &'static str) -> Result<(), FieldRefusal> {
    if value.is_null() { Ok(()) } else { Err(FieldRefusal::Never(reason)) }
}

fn check_seccomp(value: &Value) -> Result<(), FieldRefusal> {
    match value.as_str().unwrap_or_default() {
        "" | "default" | "unconfined" => Ok(()),
        _ => Err(FieldRefusal::Never(SECCOMP)),
    }
}

fn check_mount_type(value: &Value) -> Result<(), FieldRefusal> {
    match value.as_str().unwrap_or_default() {
        "" | "bind" | "tmpfs" | "volume" => Ok(()),
        "npipe" => Err(FieldRefusal::Never(NAMED_PIPE)),
        _ => Err(FieldRefusal::NotYet(MOUNTS)),
    }
}
