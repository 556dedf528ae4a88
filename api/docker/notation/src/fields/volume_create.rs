//! Field table for the body of `POST /volumes/create`.

use super::Field;
use super::Rule::{Honoured, Never, Within};

const CLUSTER_VOLUME: &str = "cluster volumes belong to swarm mode; leave this out: any host that \
     can access a volume's datastore can mount the volume";

pub const VOLUME_CREATE: &[Field] = &[
    Field("Name", Honoured),
    Field("Driver", Honoured),
    Field("DriverOpts", Honoured),
    Field("Labels", Honoured),
    Field("ClusterVolumeSpec", Never(CLUSTER_VOLUME, &[])),
    Field("ClusterVolumeSpec.Group", Within),
    Field("ClusterVolumeSpec.AccessMode", Within),
    Field("ClusterVolumeSpec.AccessMode.Scope", Within),
    Field("ClusterVolumeSpec.AccessMode.Sharing", Within),
    Field("ClusterVolumeSpec.AccessMode.MountVolume", Within),
    Field("ClusterVolumeSpec.AccessMode.Secrets", Within),
    Field("ClusterVolumeSpec.AccessMode.Secrets[].Key", Within),
    Field("ClusterVolumeSpec.AccessMode.Secrets[].Secret", Within),
    Field("ClusterVolumeSpec.AccessMode.AccessibilityRequirements", Within),
    Field("ClusterVolumeSpec.AccessMode.AccessibilityRequirements.Requisite", Within),
    Field("ClusterVolumeSpec.AccessMode.AccessibilityRequirements.Preferred", Within),
    Field("ClusterVolumeSpec.AccessMode.CapacityRange", Within),
    Field("ClusterVolumeSpec.AccessMode.CapacityRange.RequiredBytes", Within),
    Field("ClusterVolumeSpec.AccessMode.CapacityRange.LimitBytes", Within),
    Field("ClusterVolumeSpec.AccessMode.Availability", Within),
];
