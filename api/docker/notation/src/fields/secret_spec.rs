//! Field tables for the bodies that create and update secrets and configs.

use super::Field;
use super::Rule::{Honoured, Never, Within};

const DRIVER: &str = "berth stores secrets itself; leave --driver out, and pass the data";
const TEMPLATING: &str =
    "berth does not expand templates; leave --template-driver out, and pass the final text";

pub const SECRET_SPEC: &[Field] = &[
    Field("Name", Honoured),
    Field("Labels", Honoured),
    Field("Data", Honoured),
    Field("Driver", Never(DRIVER, &[])),
    Field("Driver.Name", Within),
    Field("Driver.Options", Within),
    Field("Templating", Never(TEMPLATING, &[])),
    Field("Templating.Name", Within),
    Field("Templating.Options", Within),
];

pub const CONFIG_SPEC: &[Field] = &[
    Field("Name", Honoured),
    Field("Labels", Honoured),
    Field("Data", Honoured),
    Field("Templating", Never(TEMPLATING, &[])),
    Field("Templating.Name", Within),
    Field("Templating.Options", Within),
];
