//! The weights of the scenarios and of the kinds of faults: a file under `cfg/profiles/`, or one of the user's own.

use std::{collections::BTreeMap, fmt, path::Path, str::FromStr};

use serde::Deserialize;

use crate::fault::{Fault, InnerCalls};

/// The maximum number of faults of one kind that a profile may ask for in a plan.
pub const MOST_MAX: u64 = 1000;

/// The built-in profiles. `sim/profiles` is a symlink, because a package can include only files in its own directory.
const KNOWN: [(&str, &str); 9] = [
    ("all", include_str!("../../profiles/all.toml")),
    ("calm", include_str!("../../profiles/calm.toml")),
    ("storm", include_str!("../../profiles/storm.toml")),
    ("disk", include_str!("../../profiles/disk.toml")),
    ("membership", include_str!("../../profiles/membership.toml")),
    ("chaos", include_str!("../../profiles/chaos.toml")),
    ("target", include_str!("../../profiles/target.toml")),
    ("limits", include_str!("../../profiles/limits.toml")),
    ("program", include_str!("../../profiles/program.toml")),
];

/// The profiles that have the faults of `all`, but only some of its scenarios.
const CROSSED: &str = "crossed";
const FOCUSED: &str = "focused";

/// The probabilities with which seeds draw each scenario and each kind of fault.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Profile {
    #[serde(skip)]
    name: String,
    about: String,
    /// The chance of a liveness phase, in which a minority fails permanently.
    #[serde(default)]
    pub(crate) liveness: f64,
    /// The chance that a seed keeps only a few of the kinds of faults.
    #[serde(default)]
    pub(crate) sparse: f64,
    #[serde(default, rename = "lasting-fault")]
    has_lasting_fault: bool,
    /// One of so many consecutive seeds takes the next directed scenario. With 0 none does.
    #[serde(default)]
    pub(crate) directed_every: u64,
    /// The chance that another seed has a bad disk for good.
    #[serde(default)]
    pub(crate) lasting_disk_fault: f64,
    /// The chance that another seed has a slow node for good.
    #[serde(default)]
    pub(crate) lasting_slow_fault: f64,
    /// The chance that another seed is a trial.
    #[serde(default)]
    pub(crate) trial: f64,
    /// The chance that another seed is a crossed run. The remaining seeds have faults at random times.
    #[serde(default)]
    pub(crate) aimed: f64,
    /// The chance that one of the remaining seeds takes half of the time.
    #[serde(default)]
    pub(crate) short: f64,
    faults: BTreeMap<String, Frequency>,
}

/// How likely a kind of fault is.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Frequency {
    /// The chance that a seed has this kind at all, 0 to 1.
    pub chance: f64,
    /// How often it comes at most in a seed that has it, 1 to [`MOST_MAX`].
    pub most: u64,
}

impl Profile {
    /// Returns the default profile.
    pub fn all() -> Self {
        "all".parse().expect("the built-in profiles are valid")
    }

    /// Returns the profile whose seeds are all crossed runs.
    pub fn crossed() -> Self {
        let (name, about) = (CROSSED.into(), "small and busy clusters with many features at once".into());
        let all = Profile { directed_every: 0, lasting_disk_fault: 0.0, lasting_slow_fault: 0.0, ..Profile::all() };
        Profile { name, about, trial: 0.0, aimed: 1.0, ..all }
    }

    /// Returns the profile whose seeds take the directed scenarios in turn.
    pub fn focused() -> Self {
        let (name, about) = (FOCUSED.into(), "each directed scenario in turn".into());
        Profile { name, about, directed_every: 1, ..Profile::all() }
    }

    /// Returns whether the profile selects scenarios rather than faults. Such a profile works only with the simulator's
    /// own clients.
    pub fn only_selects_scenarios(&self) -> bool {
        [CROSSED, FOCUSED].contains(&self.name())
    }

    /// Returns the default profile for real processes.
    pub fn chaos() -> Self {
        "chaos".parse().expect("the built-in profiles are valid")
    }

    /// Returns the default profile for stores other than MatrixKV.
    pub fn target() -> Self {
        "target".parse().expect("the built-in profiles are valid")
    }

    /// Returns the default profile for a user's own program.
    pub fn program() -> Self {
        "program".parse().expect("the built-in profiles are valid")
    }

    /// Returns the names of the built-in profiles.
    pub fn names() -> impl Iterator<Item = &'static str> {
        KNOWN.iter().map(|(name, _)| *name).chain([CROSSED, FOCUSED])
    }

    /// Returns the profile's name, or the path of its file.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns whether this is the default profile.
    pub fn is_usual(&self) -> bool {
        self.name == "all"
    }

    /// Returns how likely a kind of fault is, or `None` if it is never drawn.
    pub fn frequency(&self, kind: &str) -> Option<Frequency> {
        self.faults.get(kind).copied().filter(|frequency| frequency.chance > 0.0)
    }

    /// Returns whether each seed ends with a [`crate::knobs::LastingFault`].
    pub fn has_lasting_fault(&self) -> bool {
        self.has_lasting_fault
    }

    /// Returns a copy of this profile that draws exactly one fault, of this `kind`.
    pub fn only(&self, kind: &str) -> Profile {
        let faults = [(kind.to_owned(), Frequency { chance: 1.0, most: 1 })].into();
        Profile { faults, liveness: 0.0, sparse: 0.0, ..self.clone() }
    }

    /// Adapts this profile to a user's program. A program gets faults at inner calls only from a custom profile.
    pub(super) fn for_program(&self) -> Profile {
        let mut profile = self.clone();
        if Self::names().any(|name| name == self.name) {
            profile.faults.remove(InnerCalls::NAME);
        }
        profile
    }

    /// Returns a copy of this profile whose only fault is a minority that fails permanently.
    pub(crate) fn only_minority(&self) -> Profile {
        Profile { faults: BTreeMap::new(), liveness: 1.0, ..self.clone() }
    }

    /// Returns the kinds of faults that the profile draws for the simulator's own clients.
    pub fn kinds(&self) -> impl Iterator<Item = &'static str> {
        Fault::kinds()
            .into_iter()
            .filter(|kind| !kind.is_for_programs)
            .map(|kind| kind.name)
            .filter(|kind| self.frequency(kind).is_some())
    }

    fn parse(name: &str, text: &str) -> Result<Self, String> {
        let read: Profile = toml::from_str(text)
            .map_err(|error| format!("{name}: {}", matrixkv::config::describe_toml_error(text, &error)))?;
        for (key, chance) in [
            ("liveness", read.liveness),
            ("sparse", read.sparse),
            ("lasting-disk-fault", read.lasting_disk_fault),
            ("lasting-slow-fault", read.lasting_slow_fault),
            ("trial", read.trial),
            ("short", read.short),
            ("aimed", read.aimed),
        ] {
            if !(0.0..=1.0).contains(&chance) {
                return Err(format!("{name}: {key}: {chance}, must be 0 to 1"));
            }
        }
        for (kind, Frequency { chance, most }) in &read.faults {
            if !Fault::kinds().iter().any(|known| known.name == kind) {
                return Err(format!("{name}: faults.{kind}: there is no such fault{}", super::kinds::suggestion(kind)));
            }
            if !(0.0..=1.0).contains(chance) {
                return Err(format!("{name}: faults.{kind}.chance: {chance}, must be 0 to 1"));
            }
            if !(1..=MOST_MAX).contains(most) {
                return Err(format!("{name}: faults.{kind}.most: {most}, must be 1 to {MOST_MAX}"));
            }
        }
        Ok(Profile { name: name.to_owned(), ..read })
    }
}

impl FromStr for Profile {
    type Err = String;

    /// Loads the built-in profile of this name, or else the file at this path.
    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            CROSSED => return Ok(Profile::crossed()),
            FOCUSED => return Ok(Profile::focused()),
            _ => {}
        }
        if let Some((name, known)) = KNOWN.iter().find(|(name, _)| *name == text) {
            return Self::parse(name, known);
        }
        let names = Self::names().collect::<Vec<_>>().join(", ");
        let read = matrixkv::text::read(Path::new(text));
        let read = read.map_err(|error| format!("{text}: neither one of {names}, nor a file: {error}"))?;
        Self::parse(text, &read)
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.about)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::Kind;

    #[test]
    fn all_profiles_are_sound_and_together_have_every_kind() {
        let profiles: Vec<Profile> = KNOWN.iter().map(|(name, _)| name.parse().unwrap()).collect();
        for Kind { name: kind, is_for_programs, .. } in Fault::kinds() {
            let usual = if is_for_programs { Profile::program() } else { Profile::all() };
            assert!(usual.frequency(kind).is_some(), "{kind} is not in the usual profile");
            assert!(
                profiles[1..].iter().any(|profile| profile.frequency(kind).is_some()),
                "{kind} is in no other profile"
            );
        }
    }

    #[test]
    fn an_invalid_profile_is_refused_with_the_field() {
        let reported = Profile::parse("x", "about = \"\"\nliveness = 2.0\n[faults]").unwrap_err();
        assert_eq!(reported, "x: liveness: 2, must be 0 to 1");
        let reported = |faults: &str| Profile::parse("x", &format!("about = \"\"\n[faults]\n{faults}")).unwrap_err();
        assert!(reported("kill = { chance = 1.5, most = 1 }").contains("faults.kill.chance: 1.5, must be 0 to 1"));
        assert!(reported("kill = { chance = 0.5, most = 0 }").contains("faults.kill.most: 0, must be 1 to 1000"));
        assert!(reported("tsunami = { chance = 0.5, most = 1 }").contains("tsunami"));
        assert!(reported("kill = { chance = 0.5, most = 1, least = 1 }").contains("least"));
        assert!("windy".parse::<Profile>().unwrap_err().contains("calm"));
    }
}
