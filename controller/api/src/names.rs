//! Gateways by name. Not for direct use.

use std::collections::BTreeMap;

/// The names of a cluster's gateways.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GatewayNames {
    by_id: BTreeMap<u32, String>,
    by_name: BTreeMap<String, Vec<u32>>,
}

impl GatewayNames {
    /// Collects ids and names.
    pub fn new(gateways: impl IntoIterator<Item = (u32, String)>) -> Self {
        let by_id: BTreeMap<_, _> = gateways.into_iter().collect();
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for (id, name) in &by_id {
            by_name.entry(name.clone()).or_default().push(*id);
        }
        Self { by_id, by_name }
    }

    /// A word that identifies the gateway in commands: its name, or its id if the name is ambiguous or needs quotes.
    pub fn name(&self, id: u32) -> String {
        let is_word = |name: &&String| {
            name.starts_with(char::is_alphabetic) && name.chars().all(|c| c.is_alphanumeric() || "-_./".contains(c))
        };
        let is_unique = |name: &&String| self.by_name.get(*name).is_some_and(|ids| ids.len() == 1);
        self.by_id.get(&id).filter(is_word).filter(is_unique).map_or_else(|| id.to_string(), String::clone)
    }

    /// The ids of all gateways.
    pub fn ids(&self) -> impl Iterator<Item = u32> {
        self.by_id.keys().copied()
    }

    /// The id that a name or a number stands for.
    ///
    /// # Errors
    /// No gateway has the name, or several have. The error is a message for the user.
    pub fn id(&self, text: &str) -> Result<u32, String> {
        if let Ok(id) = text.parse() {
            return Ok(id);
        }
        match self.by_name.get(text).map(Vec::as_slice) {
            Some([id]) => Ok(*id),
            Some(ids) => Err(format!("the gateways {ids:?} have the name {text:?}; give the id of one")),
            None => Err(format!("there is no gateway {text:?}; `dmux get gateways` lists all")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shown_name_leads_back_to_its_gateway() {
        let names = GatewayNames::new((1..).zip(["berlin", "twin", "twin", "New York", "1", ""].map(String::from)));
        let shown: Vec<_> = names.ids().map(|id| names.name(id)).collect();
        assert_eq!(shown, ["berlin", "2", "3", "4", "5", "6"]);
        assert!(names.ids().all(|id| names.id(&names.name(id)) == Ok(id)));
        assert_eq!(names.id("New York"), Ok(4));
        assert!(names.id("twin").unwrap_err().contains("[2, 3]") && names.id("rome").is_err());
    }
}
