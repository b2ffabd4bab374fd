//! Kubernetes pods, and the patterns with which a service selects the pods that may use it.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The audience of the Kubernetes tokens that Keyhole accepts, and the name of its CSI driver.
pub const KUBERNETES_NAME: &str = "keyhole";

/// The longest name of an object in Kubernetes.
const MAX_NAME_BYTES: usize = 253;

/// A pod, as its token describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pod {
    pub namespace: String,
    /// Its name, which another pod may get later.
    pub name: String,
    /// Its uid, which is also in the path of its cgroup.
    pub uid: String,
    /// The name of its service account.
    pub account: String,
}

impl Pod {
    /// `NAMESPACE/SERVICEACCOUNT`, which determines the services that the pod may use.
    pub fn full_account(&self) -> String {
        format!("{}/{}", self.namespace, self.account)
    }

    /// Whether all names are valid in Kubernetes, and so never need quoting.
    pub fn is_well_formed(&self) -> bool {
        [&self.namespace, &self.name, &self.uid, &self.account]
            .into_iter()
            .all(|name| is_valid_name(name, ""))
    }
}

impl fmt::Display for Pod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

fn is_valid_name(text: &str, extra: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&text.len())
        && text.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-' | '.') || extra.contains(c))
}

/// `NAMESPACE/SERVICEACCOUNT`. In both parts, `*` stands for any text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodPattern {
    namespace: String,
    account: String,
}

/// A text that is not a [`PodPattern`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid pods {0:?}: write NAMESPACE/SERVICEACCOUNT, such as shop/web or 'shop/*', with \
     lowercase letters, digits, '-', '.' and '*'"
)]
pub struct PodPatternError(String);

impl PodPattern {
    /// Whether the pattern matches this pod.
    pub fn admits(&self, pod: &Pod) -> bool {
        self.admits_namespace(&pod.namespace) && glob_matches(&self.account, &pod.account)
    }

    /// Whether the pattern can match pods in this namespace.
    pub fn admits_namespace(&self, namespace: &str) -> bool {
        glob_matches(&self.namespace, namespace)
    }
}

fn glob_matches(pattern: &str, name: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == name };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let between = name.strip_circumfix(first, last);
    between.is_some_and(|between| {
        middle.split('*').try_fold(between, |left, part| Some(left.split_once(part)?.1)).is_some()
    })
}

impl FromStr for PodPattern {
    type Err = PodPatternError;

    fn from_str(text: &str) -> Result<Self, PodPatternError> {
        match text.split_once('/') {
            Some((namespace, account))
                if is_valid_name(namespace, "*") && is_valid_name(account, "*") =>
            {
                Ok(Self { namespace: namespace.to_owned(), account: account.to_owned() })
            }
            _ => Err(PodPatternError(text.chars().take(80).collect())),
        }
    }
}

impl fmt::Display for PodPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.account)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_matches_only_within_its_part() {
        let pod = Pod {
            namespace: "shop-test".into(),
            name: "other".into(),
            uid: "1".into(),
            account: "web".into(),
        };
        let admits = |text: &str| text.parse::<PodPattern>().unwrap().admits(&pod);
        for text in ["shop-test/web", "shop-*/web", "*/*", "s*p*t/*b", "shop-test*/web"] {
            assert!(admits(text), "{text}");
        }
        for text in ["shop/web", "shop-test/other", "*/we", "*/web*b", "s*x*t/web", "web/*"] {
            assert!(!admits(text), "{text}");
        }
    }

    #[test]
    fn a_pattern_has_two_parts() {
        for text in ["", "*", "shop", "shop/", "/web", "a/b/c", "Shop/web", "a/b,c/d", "a/b\n"] {
            assert!(text.parse::<PodPattern>().is_err(), "{text:?}");
        }
    }
}
