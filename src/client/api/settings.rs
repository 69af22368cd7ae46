//! The settings of a cluster.

use serde::{Deserialize, Serialize};

/// The settings of a cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Settings {
    /// All settings.
    pub settings: Vec<Setting>,
    /// Whether the cluster was started with `await-restore`, and still serves no client.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closed: bool,
    /// The error message, which is empty on success.
    pub error: String,
}

/// A setting of a cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Setting {
    /// The name of the setting.
    pub key: String,
    /// The current value, written as in a configuration file.
    pub value: String,
    /// A description of the valid values.
    pub valid: String,
    /// A one-sentence description of the setting.
    pub meaning: String,
}

/// A new value of a setting.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, schemars(rename = "SettingChange"))]
#[serde(deny_unknown_fields)]
pub struct Change {
    /// The name of the setting.
    pub key: String,
    /// The new value, written as in a configuration file. The quotes around a duration or a size may be left out.
    pub value: String,
}
