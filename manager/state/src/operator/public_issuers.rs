//! The issuers at which anybody can get a token, and the claims that an outsider cannot obtain there.
//!
//! Invariant: a claim counts only if it is listed, so a provider's new claim never turns the guard off.

pub(super) struct PublicIssuer {
    address: &'static str,
    /// They name an account, a repository or a pipeline that only its owner can act as.
    owner_claims: &'static [&'static str],
    /// They name a person or a group. In a job's token, they describe whoever has triggered the job, which
    /// a stranger's repository can bring about.
    person_claims: &'static [&'static str],
    /// An organisation can leave its own name out of `sub`.
    has_custom_subjects: bool,
}

const CODEBERG_ACTIONS: PublicIssuer = PublicIssuer {
    address: "https://codeberg.org/api/actions",
    owner_claims: &[
        "repository",
        "repository_id",
        "repository_owner",
        "repository_owner_id",
        "sub",
        "workflow_ref",
    ],
    person_claims: &[],
    has_custom_subjects: false,
};

const PUBLIC_ISSUERS: [PublicIssuer; 5] = [
    // Anybody can call a public reusable workflow (`job_workflow_ref`), and define a custom property.
    PublicIssuer {
        address: "https://token.actions.githubusercontent.com",
        owner_claims: &[
            "enterprise",
            "enterprise_id",
            "repository",
            "repository_id",
            "repository_owner",
            "repository_owner_id",
            "workflow_ref",
        ],
        person_claims: &[],
        has_custom_subjects: true,
    },
    // Everybody shares the hosted runners (`runner_id`).
    PublicIssuer {
        address: "https://gitlab.com",
        owner_claims: &[
            "job_namespace_id",
            "job_namespace_path",
            "job_project_id",
            "job_project_path",
            "namespace_id",
            "namespace_path",
            "project_id",
            "project_path",
            "sub",
        ],
        person_claims: &["email", "groups", "groups_direct", "nickname", "preferred_username"],
        has_custom_subjects: false,
    },
    // Each organisation chooses the slugs and keys of its own pipelines, steps and queues.
    PublicIssuer {
        address: "https://agent.buildkite.com",
        owner_claims: &[
            "cluster_id",
            "organization_id",
            "organization_slug",
            "pipeline_id",
            "queue_id",
            "sub",
        ],
        person_claims: &[],
        has_custom_subjects: false,
    },
    CODEBERG_ACTIONS,
    PublicIssuer {
        address: "https://codeberg.org",
        owner_claims: &["sub"],
        person_claims: &["email", "groups", "preferred_username"],
        ..CODEBERG_ACTIONS
    },
];

impl PublicIssuer {
    pub(super) fn find(address: &str) -> Option<&'static Self> {
        PUBLIC_ISSUERS.iter().find(|issuer| issuer.address == address.trim_end_matches('/'))
    }

    pub(super) fn names_person(&self, claim: &str) -> bool {
        self.person_claims.contains(&claim)
    }

    pub(super) fn names_owner(&self, claim: &str, value: &str) -> bool {
        if claim == "sub" && self.has_custom_subjects {
            let mut keys = value.split(':').step_by(2);
            return keys.any(|key| key == "repo" || self.owner_claims.contains(&key));
        }
        self.owner_claims.contains(&claim)
    }
}
