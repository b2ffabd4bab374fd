//! Decides whether a request that may do harm goes ahead.
//!
//! Invariant: what looks like a mistake is refused for every client, unless it says `force`. A loss that
//! is the request's purpose never holds up a script.

/// What the caller accepts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Consent {
    pub force: bool,
    pub allow_leaked: bool,
    /// Whether a person can answer a question.
    pub is_interactive: bool,
    /// Whether the other half of a key pair may come with the next request.
    pub is_piecewise: bool,
    /// Whether the client has no way to give any of this.
    pub is_outdated: bool,
}

/// The harm that a request would do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Doubt {
    /// It is probably not meant.
    Mistake(String),
    /// It is what the request asks for.
    Purpose(String),
    /// It brings a leaked value back. Pipelines add `--force` for other reasons, so that is not enough.
    Leak(String),
}

/// Why a request changes nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Objection {
    /// `force` overrides it.
    Question(String),
    Refusal(String),
}

const MAX_LISTED: usize = 5;

impl Doubt {
    pub fn text(&self) -> &str {
        let (Self::Mistake(text) | Self::Purpose(text) | Self::Leak(text)) = self;
        text
    }
}

impl Consent {
    /// If this succeeds, the doubts become warnings.
    pub fn judge<'a>(self, doubts: impl IntoIterator<Item = &'a Doubt>) -> Result<(), Objection> {
        let mut leaks = Vec::new();
        let mut questions = Vec::new();
        for doubt in doubts {
            match doubt {
                Doubt::Leak(text) if !self.allow_leaked => leaks.push(text.as_str()),
                Doubt::Mistake(text) if !self.force => questions.push(text.as_str()),
                Doubt::Purpose(text) if !self.force && self.is_interactive => questions.push(text),
                _ => {}
            }
        }
        let refusal = |texts: &[&str], remedy: &str| {
            let upgrade = if self.is_outdated { "upgrade this CLI to 0.8, and " } else { "" };
            let text = format!(
                "{}. Nothing was changed; if you mean it, {upgrade}{remedy}",
                listed(texts)
            );
            Err(Objection::Refusal(text))
        };
        match (&leaks[..], &questions[..]) {
            ([], []) => Ok(()),
            ([], _) if self.is_outdated => refusal(&questions, "add --force"),
            ([], _) => Err(Objection::Question(listed(&questions))),
            _ => refusal(&leaks, "add --allow-leaked"),
        }
    }
}

fn listed(texts: &[&str]) -> String {
    let (first, more) = texts.split_at(texts.len().min(MAX_LISTED));
    match more.len() {
        0 => first.join("; "),
        count => format!("{}; and {count} more", first.join("; ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_doubt_needs_its_own_consent() {
        let [mistake, purpose, leak] =
            [Doubt::Mistake, Doubt::Purpose, Doubt::Leak].map(|kind| kind("x".into()));
        let script = Consent::default();
        let person = Consent { is_interactive: true, ..script };
        let forced = Consent { force: true, ..person };
        let leaked = Consent { allow_leaked: true, ..script };
        let outdated = Consent { is_outdated: true, ..script };
        for (consent, expected) in [
            (script, ["question", "ok", "refusal"]),
            (person, ["question", "question", "refusal"]),
            (forced, ["ok", "ok", "refusal"]),
            (leaked, ["question", "ok", "ok"]),
            (outdated, ["refusal", "ok", "refusal"]),
        ] {
            let outcomes = [&mistake, &purpose, &leak].map(|doubt| match consent.judge([doubt]) {
                Ok(()) => "ok",
                Err(Objection::Question(_)) => "question",
                Err(Objection::Refusal(_)) => "refusal",
            });
            assert_eq!(outcomes, expected, "{consent:?}");
        }
    }
}
