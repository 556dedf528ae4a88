//! A three-way merge of service specs, which keeps the spelling of unchanged settings.

use serde_json::Value;

/// The members that identify a mount, a network or a port in its list.
const IDENTITY: [&str; 4] = ["Type", "Target", "TargetPort", "Protocol"];

/// Applies the difference between `shown` and `wanted` to `stored`. Null means absent.
pub fn merge(stored: &Value, shown: &Value, wanted: &Value) -> Value {
    match (stored, wanted) {
        _ if shown == wanted => stored.clone(),
        (Value::Object(members), _) => {
            let mut merged = members.clone();
            for (name, _) in [shown, wanted].into_iter().filter_map(Value::as_object).flatten() {
                // A tmpfs is shown in full, but its `Mode` as one of its `Options`.
                let is_replaced = name == "TmpfsOptions" && shown[name] != wanted[name];
                let old = if is_replaced { &Value::Null } else { &stored[name] };
                merged.insert(name.clone(), merge(old, &shown[name], &wanted[name]));
            }
            merged.retain(|_, value| !value.is_null());
            if merged.is_empty() && wanted.is_null() { Value::Null } else { merged.into() }
        }
        (Value::Array(stored), Value::Array(wanted)) => {
            // The lists whose items have an identity are shown in their stored order.
            let mut old = Vec::from_iter(stored.iter().zip(shown.as_array().into_iter().flatten()));
            let items = wanted.iter().map(|new| {
                let has_identity = IDENTITY.iter().any(|it| !new[it].is_null());
                let is_same = |shown: &Value| IDENTITY.iter().all(|it| shown[it] == new[it]);
                let equal = old.iter().position(|(_, shown)| *shown == new);
                let found = equal.or_else(|| old.iter().position(|(_, shown)| is_same(shown)));
                match found.filter(|_| has_identity).map(|position| old.remove(position)) {
                    Some((stored, shown)) => merge(stored, shown, new),
                    None => new.clone(),
                }
            });
            items.collect()
        }
        _ => wanted.clone(),
    }
}
