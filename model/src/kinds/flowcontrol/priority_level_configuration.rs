//! PriorityLevelConfiguration.

use jiff::Timestamp;
use k8s_openapi::api::flowcontrol::v1::{LimitResponse, PriorityLevelConfiguration, QueuingConfiguration};
use serde_json::Value;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Strategy};
use crate::table;
use crate::validate::{not_negative, one_of};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("TYPE"),
    Column::new("NOMINALCONCURRENCYSHARES"),
    Column::new("QUEUES"),
    Column::new("HANDSIZE"),
    Column::new("QUEUELENGTHLIMIT"),
    Column::new("AGE"),
];
const MAX_QUEUES: i32 = 10_000_000;
const MAX_HASH_BITS: f64 = 60.0;

impl Strategy for PriorityLevelConfiguration {
    const INFO: ResourceInfo = super::info(COLUMNS);

    fn set_defaults(&mut self) {
        let spec = &mut self.spec;
        if let Some(exempt) = &mut spec.exempt {
            exempt.nominal_concurrency_shares.get_or_insert(0);
            exempt.lendable_percent.get_or_insert(0);
        }
        let Some(limited) = &mut spec.limited else { return };
        limited.nominal_concurrency_shares.get_or_insert(30);
        limited.lendable_percent.get_or_insert(0);
        if let Some(queuing) = &mut limited.limit_response.queuing {
            let QueuingConfiguration { hand_size, queue_length_limit, queues } = queuing;
            for (field, default) in [(hand_size, 8), (queue_length_limit, 50), (queues, 64)] {
                *field = field.filter(|value| *value != 0).or(Some(default));
            }
        }
    }

    standard_methods!(prepare_create, copy_status, spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let spec = &self.spec;
        let path = Path::new("spec");
        one_of(out, &path.child("type"), Some(&spec.type_), &["Exempt", "Limited"]);
        if (self.metadata.name.as_deref() == Some("exempt")) != (spec.type_ == "Exempt") {
            let why = "must be 'Exempt' if and only if `name` is 'exempt'";
            out.push(FieldError::invalid(&path.child("type"), spec.type_.as_str(), why));
        }
        let (exempt_path, limited_path) = (path.child("exempt"), path.child("limited"));
        match (&spec.exempt, spec.type_.as_str()) {
            (Some(_), "Limited") => out.push(FieldError::forbidden(&exempt_path, "requires the type Exempt")),
            (Some(exempt), _) => shares(exempt.nominal_concurrency_shares, exempt.lendable_percent, &exempt_path, out),
            (None, _) => {}
        }
        match (&spec.limited, spec.type_.as_str()) {
            (Some(_), "Exempt") => out.push(FieldError::forbidden(&limited_path, "requires the type Limited")),
            (Some(limited), _) => {
                shares(limited.nominal_concurrency_shares, limited.lendable_percent, &limited_path, out);
                let borrowing = limited.borrowing_limit_percent.map(i64::from);
                not_negative(out, &limited_path.child("borrowingLimitPercent"), borrowing);
                limit_response(&limited.limit_response, &limited_path.child("limitResponse"), out);
            }
            (None, "Limited") => out.push(FieldError::required(&limited_path, "")),
            (None, _) => {}
        }
        let conditions = self.status.iter().flat_map(|status| &status.conditions).flatten();
        super::condition_types(conditions.map(|condition| &condition.type_), out);
    }

    fn warnings(_: &Value, out: &mut Vec<String>) {
        out.push(super::NO_EFFECT.to_owned());
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let spec = self.spec.clone();
        let limited = spec.limited.unwrap_or_default();
        let queuing = limited.limit_response.queuing.unwrap_or_default();
        let cell = |value: Option<i32>| value.map_or_else(|| table::NONE.to_owned(), |value| value.to_string());
        vec![
            table::name(&self.metadata),
            spec.type_,
            cell(limited.nominal_concurrency_shares),
            cell(queuing.queues),
            cell(queuing.hand_size),
            cell(queuing.queue_length_limit),
            table::age_of(&self.metadata, now),
        ]
    }
}

fn in_range(value: Option<i32>, range: std::ops::RangeInclusive<i32>, path: &Path, out: &mut Vec<FieldError>) {
    if let Some(value) = value.filter(|value| !range.contains(value)) {
        out.push(FieldError::invalid(path, value, &format!("must be between {} and {}", range.start(), range.end())));
    }
}

fn shares(nominal: Option<i32>, lendable_percent: Option<i32>, path: &Path, out: &mut Vec<FieldError>) {
    not_negative(out, &path.child("nominalConcurrencyShares"), nominal.map(i64::from));
    in_range(lendable_percent, 0..=100, &path.child("lendablePercent"), out);
}

fn limit_response(response: &LimitResponse, path: &Path, out: &mut Vec<FieldError>) {
    one_of(out, &path.child("type"), Some(&response.type_), &["Queue", "Reject"]);
    let path = path.child("queuing");
    match (response.type_.as_str(), &response.queuing) {
        ("Reject", Some(_)) => out.push(FieldError::forbidden(&path, "requires the type Queue")),
        ("Queue", None) => out.push(FieldError::required(&path, "")),
        ("Queue", Some(queuing)) => {
            in_range(queuing.queue_length_limit, 1..=i32::MAX, &path.child("queueLengthLimit"), out);
            in_range(queuing.queues, 1..=MAX_QUEUES, &path.child("queues"), out);
            in_range(queuing.hand_size, 1..=queuing.queues.unwrap_or(MAX_QUEUES), &path.child("handSize"), out);
            let (queues, hand) = (queuing.queues.unwrap_or(1), queuing.hand_size.unwrap_or(1));
            if f64::from(queues).log2() * f64::from(hand) > MAX_HASH_BITS {
                let why = format!("choosing among {queues} queues needs more than {MAX_HASH_BITS} bits");
                out.push(FieldError::invalid(&path.child("handSize"), hand, &why));
            }
        }
        _ => {}
    }
}
