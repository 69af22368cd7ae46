//! The macro that generates the configuration structs, their parsing and `KEYS` from a single declaration of each key.

use std::{path::PathBuf, time::Duration};

use ipnet::IpNet;

use super::kind::SettingValue;

/// Declares structs whose fields are configuration keys, written as `field: Type = "path", Fallback, Kind;`. A key's
/// doc comment becomes its description in the user's reference, and `KEYS` lists the keys in declaration order. These
/// blocks may follow a struct:
///
/// - `sections`: fields that are configuration structs themselves;
/// - `derived`: other fields, which have their default until `build.rs` sets them;
/// - `cluster`: further entries of `KEYS`, each with its field in `ClusterSettings`.
macro_rules! configuration {
    ($(
        $(#[$about:meta])*
        struct $name:ident {
            $($(#[doc = $meaning:literal])+ $field:ident: $type:ty = $path:literal, $default:expr, $kind:expr;)*
        }
        $(sections { $($(#[$section_doc:meta])* $section:ident: $section_type:ty;)* })?
        $(derived { $($(#[$derived_doc:meta])* $derived:ident: $derived_type:ty;)* })?
        $(cluster {
            $($(#[doc = $c_meaning:literal])+ $($c_field:ident =)? $c_path:literal, $c_default:expr, $c_kind:expr;)*
        })?
    )*) => {
        /// All configuration keys, in the order of the reference. The keys of one section are adjacent.
        pub const KEYS: &[KeyInfo] = {
            use {Fallback::*, SettingType::*};
            const fn key(path: &'static str, default: Fallback, kind: SettingType, doc: &'static str) -> KeyInfo {
                // Trim the space that follows the slashes of the doc comment.
                KeyInfo { path, default, kind, meaning: doc.trim_ascii_start() }
            }
            &[$(
                $(key($path, $default, $kind, concat!($($meaning),+)),)*
                $($(key($c_path, $c_default, $c_kind, concat!($($c_meaning),+)),)*)?
            )*]
        };

        $(
            $(#[$about])*
            #[derive(Clone, Debug, PartialEq)]
            pub struct $name {
                $($(#[doc = $meaning])+ pub $field: $type,)*
                $($($(#[$section_doc])* pub $section: $section_type,)*)?
                $($($(#[$derived_doc])* pub $derived: $derived_type,)*)?
            }

            impl $name {
                pub(super) fn read(values: SettingLookup) -> Self {
                    Self {
                        $($field: field_value_or_default(values, $path),)*
                        $($($section: <$section_type>::read(values),)*)?
                        $($($derived: Default::default(),)*)?
                    }
                }
            }
        )*

        impl ClusterSettings {
            fn read(values: SettingLookup) -> Self {
                Self { shard_capacity: DEFAULT_SHARD_CAPACITY, first_generation: 0, is_closed: false, $($($($($c_field: field_value_or_default(values, $c_path),)?)*)?)* }
            }
        }
    };
}
pub(super) use configuration;

/// A function that looks up the value of a key by its path.
pub(super) type SettingLookup<'a> = &'a dyn Fn(&str) -> Option<SettingValue>;

/// Returns the value of the key at `path` as a field value, or the type's default if the key has no value.
pub(super) fn field_value_or_default<T: FromSetting + Default>(values: SettingLookup, path: &str) -> T {
    values(path).map(T::from_setting).unwrap_or_default()
}

/// The type of a configuration struct's field, which can be converted from the parsed value of a configuration key.
pub(super) trait FromSetting {
    /// Converts a parsed value. Panics if the key's kind does not match the type, which is a bug in the key's
    /// declaration and cannot be caused by a configuration file.
    fn from_setting(setting: SettingValue) -> Self;
}

impl<T: FromSetting> FromSetting for Option<T> {
    fn from_setting(setting: SettingValue) -> Self {
        Some(T::from_setting(setting))
    }
}

macro_rules! from_setting {
    ($($variant:ident => $type:ty),*) => {$(
        impl FromSetting for $type {
            fn from_setting(setting: SettingValue) -> Self {
                let SettingValue::$variant(value) = setting else { panic!("{setting:?} is not a {}", stringify!($type)) };
                value.try_into().expect("setting does not fit into its field type")
            }
        }
    )*};
}

from_setting! {
    Text => String, Text => PathBuf, List => Vec<String>, Pairs => Vec<(String, String)>,
    Networks => Vec<IpNet>, Flag => bool, Duration => Duration, Number => u64, Number => usize, Ratio => f64
}
