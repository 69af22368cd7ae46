//! A program against the crate `matrixkv-checker` of bce6fbf1, with the models and levels that c0d92ee7 lacks.

use std::path::Path;

use matrixkv_checker::{
    judge::{self, Model, Options, Status},
    transactions::Consistency,
};

pub fn main(folder: &Path) {
    let check = |name: &str, model: Model, consistency: Option<Consistency>| {
        let mut options = Options::default();
        options.model = Some(model);
        options.consistency = consistency;
        judge::check_file(&folder.join("histories").join(name), &options).status
    };
    assert_eq!(check("unique-ids.edn", Model::UniqueIds, None), Status::Violation);
    assert_eq!(check("queue.edn", Model::Queue, None), Status::Valid);
    assert_eq!(check("write-skew.edn", Model::RwRegister, Some(Consistency::RepeatableRead)), Status::Violation);
    assert_eq!(check("write-skew.edn", Model::RwRegister, Some(Consistency::ReadUncommitted)), Status::Valid);

    for (name, model) in [("unique-ids", Model::UniqueIds), ("queue", Model::Queue)] {
        assert_eq!(name.parse::<Model>().unwrap(), model);
        assert!(Model::VARIANTS.contains(&model) && Model::names().contains(&name));
    }
    for (name, consistency) in [
        ("repeatable-read", Consistency::RepeatableRead),
        ("read-uncommitted", Consistency::ReadUncommitted),
        ("strong-serializable", Consistency::StrictSerializable),
    ] {
        assert_eq!(name.parse(), Ok(consistency));
        assert!(Consistency::VARIANTS.contains(&consistency) && Consistency::names().contains(&name));
    }
    // The lengths are a part of these types.
    let _: ([Model; 10], [Consistency; 7]) = (Model::ALL, Consistency::ALL);
}
