use std::net::Ipv4Addr;
use std::sync::LazyLock;

use dmux_p4rt::P4Info;
use dmux_p4rt::p4::v1::entity::Entity as EntityBody;
use dmux_p4rt::p4::v1::field_match::FieldMatchType;
use dmux_p4rt::p4::v1::{Entity, update};
use dmux_p4rt::p4info::MatchKind;
use dmux_wire::GatewayId;

use super::*;
use crate::model::user_entries::*;
use crate::model::{Command, Gateway, Level, Model, Refusal};

const BERLIN: GatewayId = GatewayId(1);
const PARIS: GatewayId = GatewayId(2);

/// The P4Info of a committed program.
macro_rules! p4info {
    ($prefix:literal) => {
        P4Info::from_text(include_str!(concat!("../../../../", $prefix, ".p4info.txtpb"))).unwrap()
    };
}

fn all_kinds() -> Program<'static> {
    static INFO: LazyLock<P4Info> = LazyLock::new(|| p4info!("bmv2-configs/examples/all_kinds-core"));
    Program(&INFO)
}

fn named(pairs: &str) -> NamedValues {
    let pairs = pairs.split_whitespace().map(|pair| pair.split_once('=').unwrap());
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// `action` is a name, followed by the parameters.
fn with_action(key: EntryKey, action: &str) -> UserEntry {
    let (name, params) = action.split_once(' ').unwrap_or((action, ""));
    let action = Some(ActionCall { name: name.to_owned(), params: named(params) });
    UserEntry { key, action, rates: None, replicas: Vec::new() }
}

fn entry(table: &str, matches: &str, priority: u32, action: &str) -> UserEntry {
    with_action(EntryKey::Table { table: table.to_owned(), matches: named(matches), priority }, action)
}

fn default(table: &str, action: &str) -> UserEntry {
    with_action(EntryKey::DefaultAction { table: table.to_owned() }, action)
}

fn group(group: u32, ports: &[u32]) -> UserEntry {
    let replicas = ports.iter().map(|&port| Replica { port, instance: 1 }).collect();
    UserEntry { key: EntryKey::MulticastGroup { group }, action: None, rates: None, replicas }
}

fn cell(meter: &str, index: u32, rates: MeterRates) -> UserEntry {
    let key = EntryKey::MeterCell { meter: meter.to_owned(), index };
    UserEntry { key, action: None, rates: Some(rates), replicas: Vec::new() }
}

const RATES: MeterRates = MeterRates { cir: 10, cburst: 5, pir: 20, pburst: 5 };

fn stored(entry: &UserEntry, gateway: Option<GatewayId>) -> (EntryId, UserEntry) {
    let CheckedEntry { entry, resource, slot, .. } = all_kinds().check(entry).unwrap();
    (EntryId { resource, slot, gateway }, entry)
}

mod checks {
    use super::*;

    #[test]
    fn all_spellings_of_a_key_have_one_slot_and_different_keys_differ() {
        let keys: [&[&str]; 5] = [
            &["next_header=58", "next_header=0x3a", "next_header=0b111010", "next_header=58&&&255", "next_header=58/8"],
            &["next_header=0x30/4", "next_header=48&&&0xf0"],
            &["", "next_header=0&&&0", "next_header=0/0", "dst_port=0..65535"],
            &["dst_port=58", "dst_port=58..58"],
            &["client=10.0.0.1 dst_port=1..9", "dst_port=1..9 client=0x0a000001"],
        ];
        let check = |matches: &str| all_kinds().check(&entry("by_header", matches, 1, "deny")).unwrap();

        for (number, spellings) in keys.iter().enumerate() {
            let first = check(spellings[0]);
            for spelling in *spellings {
                assert_eq!(check(spelling).slot, first.slot, "{spelling}");
                assert_eq!(check(spelling).entity, first.entity, "{spelling}");
            }
            for other in &keys[number + 1..] {
                assert_ne!(check(other[0]).slot, first.slot, "{other:?}");
            }
        }
    }

    #[test]
    fn a_prefix_has_the_same_slot_in_an_lpm_and_a_ternary_field() {
        let slot = |kind| value::Pattern::parse("10.0.0.0/8", 32, kind).unwrap().slot();
        assert_eq!(slot(MatchKind::Lpm), slot(MatchKind::Ternary));
    }

    #[test]
    fn a_wrong_entry_is_refused_with_its_cause() {
        let by_address = "src_low=02:00:00:00:00:01 dst=2001:db8::1";
        for (wrong, cause) in [
            (entry("acl", "", 0, "deny"), "no table \"acl\"; besides dmux's, it has user.by_address,"),
            (entry("by_prefix", "src=::/0", 0, "deny"), "no field \"src\"; it has dst"),
            (entry("by_prefix", "dst=::/0 dst=::/0", 0, "deny"), "field dst is given twice"),
            (entry("by_prefix", "dst=10.0.0.0/8", 0, "deny"), "an IPv4 address has 32 bits, and the program has 128"),
            (entry("by_prefix", "dst=2001:db8::1/64", 0, "deny"), "bits outside of its prefix"),
            (entry("by_prefix", "dst=::/129", 0, "deny"), "from 0 to 128"),
            (entry("by_prefix", "dst=1&&&1", 0, "deny"), "takes VALUE or VALUE/LENGTH"),
            (entry("by_prefix", "dst=::/0", 3, "deny"), "have no priority"),
            (entry("by_prefix", "", 0, "police"), "no action \"police\"; it has user.permit,"),
            (entry("by_prefix", "", 0, "mark"), "needs a value for its parameter dscp"),
            (entry("by_prefix", "", 0, "mark dscp=64"), "does not fit into 6 bits"),
            (entry("by_prefix", "", 0, "mark dscp=-1"), "write a number"),
            (entry("by_prefix", "", 0, "mark dscp="), "write a number"),
            (entry("by_prefix", "", 0, "deny dscp=1"), "no parameter \"dscp\"; it has none"),
            (entry("by_header", "", 0, "deny"), "needs a priority"),
            (entry("by_header", "", 1 << 31, "deny"), "needs a priority"),
            (entry("by_header", "dst_port=9..1", 1, "deny"), "ends before it begins"),
            (entry("by_header", "next_header=3&&&1", 1, "deny"), "bits outside"),
            (entry("by_header", "client=10.0.0.0/8", 1, "deny"), "takes one value"),
            (entry("by_address", "dst=::1", 0, "deny"), "needs a value for its exact field src_low"),
            (entry("by_hop_limit", "hop_limit=1", 0, "deny"), "entries of table user.by_hop_limit as `const`"),
            (entry("replicate", "", 0, "NoAction"), "does not allow action NoAction in the entries"),
            (default("by_prefix", "deny"), "default action of table user.by_prefix as `const`"),
            (UserEntry { rates: Some(RATES), ..entry("by_address", by_address, 0, "deny") }, "has no direct meter"),
            (UserEntry { action: None, ..default("by_header", "deny") }, "needs an action"),
            (cell("shared_meter", 16, RATES), "has 16 cells"),
            (cell("shared_meter", 0, MeterRates { pir: 9, ..RATES }), "at least its `cir`"),
            (group(1, &[1]), "take an id from 16384 to 32511"),
            (group(0x7f02, &[1]), "is not for users"),
            (group(16384, &[]), "at least one port"),
            (group(16384, &[2, 2]), "port 2 is given twice"),
            (group(16384, &[512]), "ports end at 511"),
        ] {
            let error = all_kinds().check(&wrong).expect_err(cause).to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn no_table_or_meter_of_dmux_is_open_to_users() {
        for info in [
            p4info!("bmv2-configs/gateway"),
            p4info!("bmv2-configs/gateway-core"),
            p4info!("tofino-configs/gateway"),
            p4info!("tofino-configs/gateway-core"),
        ] {
            for table in info.tables() {
                for name in [&table.name, &table.alias] {
                    assert!(matches!(Program(&info).table(name), Err(EntryError::OwnedByDmux { .. })), "{name}");
                }
            }
            for meter in info.meters() {
                assert!(matches!(Program(&info).meter(&meter.name), Err(EntryError::OwnedByDmux { .. })), "{meter:?}");
            }
        }
    }
}

mod state {
    use super::*;

    pub fn apply(model: &mut Model, command: Command) -> Option<Refusal> {
        model.apply_command(model.applied() + 1, &command).refusal().cloned()
    }

    pub fn cluster() -> Model {
        let mut model = Model::new();
        apply(&mut model, Command::RaiseLevel { level: Level::NEWEST });
        for id in [BERLIN, PARIS] {
            let unicast = Ipv4Addr::new(192, 0, 2, id.0 as u8);
            let gateway = Gateway { id, name: id.to_string(), unicast, api: String::new(), node: id.0.into() };
            assert_eq!(apply(&mut model, Command::PutGateway { at: 0, gateway }), None);
        }
        model
    }

    pub fn put(model: &mut Model, entry: &UserEntry, gateway: Option<GatewayId>) -> EntryId {
        let (id, entry) = stored(entry, gateway);
        assert_eq!(apply(model, Command::PutUserEntry { id: id.clone(), entry: Box::new(entry) }), None);
        id
    }

    fn effects(model: &Model, gateway: GatewayId) -> Vec<String> {
        user_entries(model)
            .at(gateway, &Resource::DefaultAction("user.by_header".into()))
            .into_iter()
            .map(|(_, entry)| entry.effect())
            .collect()
    }

    #[test]
    fn an_entry_for_a_gateway_replaces_the_one_for_all_there_and_ends_with_the_gateway() {
        let mut model = cluster();
        put(&mut model, &default("by_header", "permit"), None);
        put(&mut model, &default("by_header", "deny"), Some(PARIS));
        assert_eq!(effects(&model, BERLIN), ["user.permit"]);
        assert_eq!(effects(&model, PARIS), ["user.deny"]);
        assert_eq!(Model::restore(&model.snapshot().unwrap()).unwrap(), model);

        apply(&mut model, Command::RemoveGateway { at: 0, gateway: PARIS });
        assert_eq!(effects(&model, PARIS), ["user.permit"]);
    }

    #[test]
    fn a_removal_is_remembered_until_each_switch_has_followed_the_last_one() {
        let mut model = cluster();
        let first = put(&mut model, &entry("by_prefix", "dst=::1", 0, "deny"), None);
        let second = put(&mut model, &entry("by_prefix", "dst=::2", 0, "deny"), None);
        let resource = first.resource.clone();
        let is_pending = |model: &Model, gateway| user_entries(model).leftovers_at(gateway).next().is_some();

        apply(&mut model, Command::RemoveUserEntry { id: first });
        let outdated = user_entries(&model).revision();
        apply(&mut model, Command::RemoveUserEntry { id: second });
        apply(&mut model, Command::ConfirmEmptied { gateway: BERLIN, resource: resource.clone(), revision: outdated });
        assert!(is_pending(&model, BERLIN));

        let revision = user_entries(&model).revision();
        apply(&mut model, Command::ConfirmEmptied { gateway: BERLIN, resource, revision });
        assert!(!is_pending(&model, BERLIN));
        assert!(is_pending(&model, PARIS));
    }

    #[test]
    fn the_number_and_the_size_of_entries_are_limited() {
        let mut model = cluster();
        let (id, entry) = stored(&group(16384, &[1]), None);
        let mut put_in = |slot: String| {
            let id = EntryId { slot, ..id.clone() };
            apply(&mut model, Command::PutUserEntry { id, entry: Box::new(entry.clone()) })
        };

        assert!(matches!(put_in("x".repeat(5000)), Some(Refusal::EntryTooLarge(_))));
        for number in 0..MAX_USER_ENTRIES {
            assert_eq!(put_in(number.to_string()), None);
        }
        assert_eq!(put_in("one more".into()), Some(Refusal::TooManyEntries(MAX_USER_ENTRIES)));
        assert_eq!(put_in("0".into()), None, "an entry can still be replaced");
    }
}

mod switch {
    use super::state::{apply, cluster, put};
    use super::*;

    fn translated(before: &Wanted, model: &Model, program: Program<'_>) -> Wanted {
        Untranslated::since(before, user_entries(model), BERLIN).translate(program)
    }

    fn with(entries: &[UserEntry]) -> Model {
        let mut model = cluster();
        for entry in entries {
            put(&mut model, entry, None);
        }
        model
    }

    /// The updates from the entries `old` to those of the model. The switch's answers are changed by `alter`.
    fn updates(old: &[UserEntry], model: &Model, alter: fn(&mut EntityBody)) -> Vec<Vec<PlannedUpdate>> {
        let wanted = translated(&Wanted::default(), model, all_kinds());
        let mut contents = Contents::default();
        for target in wanted.targets() {
            contents.add(target, Vec::new());
        }
        for entry in old {
            let CheckedEntry { resource, mut entity, .. } = all_kinds().check(entry).unwrap();
            alter(&mut entity);
            contents.add(Target::of(&resource, all_kinds()).unwrap(), vec![Entity::from(entity)]);
        }
        wanted.updates(&contents)
    }

    /// The kind of each step's first update.
    fn kinds(old: &[UserEntry], model: &Model) -> Vec<update::Type> {
        updates(old, model, |_| {}).iter().map(|step| step[0].update.r#type()).collect()
    }

    #[test]
    fn an_answer_with_padded_values_in_another_order_needs_no_update() {
        let entries = [entry("by_address", "src_low=1 dst=::2", 0, "require src=::3 hop_limit=64")];
        let steps = updates(&entries, &with(&entries), |entity| {
            let EntityBody::TableEntry(entry) = entity else { unreachable!() };
            entry.r#match.reverse();
            for field in &mut entry.r#match {
                let Some(FieldMatchType::Exact(exact)) = &mut field.field_match_type else { unreachable!() };
                exact.value.insert(0, 0);
            }
        });
        assert!(steps.is_empty(), "{steps:?}");
    }

    #[test]
    fn groups_are_written_before_entries_then_defaults_and_removals_come_last() {
        let new = with(&[default("by_header", "deny"), entry("by_header", "", 2, "permit"), group(16384, &[1])]);
        let steps = updates(&[entry("by_header", "", 1, "permit")], &new, |_| {});

        let written: Vec<_> = steps.iter().map(|step| step[0].id.clone().map(|id| id.resource)).collect();
        let table = Resource::Table("user.by_header".into());
        let default = Resource::DefaultAction("user.by_header".into());
        assert_eq!(written, [Some(Resource::MulticastGroups), Some(table), Some(default), None]);
    }

    #[test]
    fn a_removed_default_goes_after_new_entries_come_and_before_old_ones_go() {
        let mut model = with(&[entry("by_header", "", 2, "deny")]);
        let id = put(&mut model, &default("by_header", "deny"), None);
        apply(&mut model, Command::RemoveUserEntry { id });

        let old = [entry("by_header", "", 1, "permit"), default("by_header", "deny")];
        assert_eq!(kinds(&old, &model), [update::Type::Insert, update::Type::Modify, update::Type::Delete]);
    }

    #[test]
    fn a_full_table_makes_room_first() {
        let police = |number: u8| entry("direct_limit", &format!("next_header={number}"), 0, "police");
        let old = [1, 2, 3, 4].map(police);
        assert_eq!(kinds(&old[..3], &with(&[police(5)])), [update::Type::Insert, update::Type::Delete]);
        assert_eq!(kinds(&old, &with(&[police(5)])), [update::Type::Delete, update::Type::Insert]);
    }

    #[test]
    fn only_resources_with_entries_or_leftovers_at_the_gateway_are_touched() {
        let mut model = cluster();
        put(&mut model, &entry("by_prefix", "", 0, "deny"), Some(PARIS));
        let before = translated(&Wanted::default(), &model, all_kinds());
        assert_eq!(before.targets(), []);

        let id = put(&mut model, &entry("by_prefix", "", 0, "deny"), Some(BERLIN));
        apply(&mut model, Command::RemoveUserEntry { id: id.clone() });
        let after = translated(&before, &model, all_kinds());
        assert_eq!(after.changes_since(&before).targets().len(), 1);
        assert_eq!(after.emptied().collect::<Vec<_>>(), [&id.resource]);
    }

    #[test]
    fn a_change_of_one_table_does_not_read_the_others() {
        let mut model = with(&[entry("by_prefix", "", 0, "deny"), entry("by_header", "", 1, "deny")]);
        let before = translated(&Wanted::default(), &model, all_kinds());
        put(&mut model, &entry("by_header", "", 2, "deny"), None);
        assert!(!before.is_current(user_entries(&model), BERLIN));

        let after = translated(&before, &model, all_kinds());
        let by_header = Target::of(&Resource::Table("user.by_header".into()), all_kinds()).unwrap();
        assert_eq!(after.changes_since(&before).targets(), [by_header]);
        assert_eq!(after.targets().len(), 2);
    }

    #[test]
    fn another_program_takes_the_entries_that_fit_and_names_the_others() {
        let mut model = with(&[group(16384, &[1])]);
        let unfit = put(&mut model, &entry("by_prefix", "dst=::1", 0, "deny"), None);
        let wanted = translated(&Wanted::default(), &model, Program(&p4info!("bmv2-configs/examples/acl-core")));

        assert_eq!(wanted.unfit().map(|(id, _)| id).collect::<Vec<_>>(), [&unfit]);
        assert_eq!(wanted.targets(), [Target::MulticastGroups]);
    }
}
