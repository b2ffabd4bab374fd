//! The commands of level 4 about operators.

use keyhole_domain::{LoginSubject, NodeId, Timestamp};
use keyhole_state::login::{LoginRule, LoginSettings, RequiredClaim};
use keyhole_state::{Command, CredentialCopy, Operator, Role, Scope};

/// The first of [`commands`], and the end of that operator's access.
pub(super) fn fixed_end() -> [Command; 2] {
    let id = NodeId::from_entropy([47; 16]);
    [commands().remove(0), Command::SetOperatorEnd { id, ends_at: Some(Timestamp(u64::MAX)) }]
}

pub(super) fn commands() -> Vec<Command> {
    let id = NodeId::from_entropy([46; 16]);
    let copy = Some(CredentialCopy { not_after: 8, ca_number: 1, seen_at: Timestamp(7) });
    let settings = LoginSettings {
        issuer: "https://id".into(),
        audience: "prod".into(),
        client_id: Some("cli".into()),
        client_secret: Some("public".into()),
        scopes: vec!["groups".into()],
        issuer_ca: vec![vec![48]],
    };
    let claims = vec![RequiredClaim { name: "groups".into(), value: "ops".into() }];
    let team = Operator {
        id: NodeId::from_entropy([47; 16]),
        name: "team".parse().unwrap(),
        role: Role::Admin,
        scope: Scope::ALL,
        public_key: [0; 32],
        created_at: Timestamp(1),
        seconds: 3600,
        not_after: 0,
        recipients: vec![],
        pods: None,
        login: Some(LoginRule { settings, claims }),
        renewed_for_ca: None,
        older_copy: None,
        ends_at: None,
    };
    vec![
        Command::CreateOperator(team.into()),
        Command::RenewOperator { id, not_after: 9, ca_number: 1, keeps_former_ca: true },
        Command::NoteOlderCopy { id, copy },
    ]
}

pub(super) fn update() -> Command {
    let Command::CreateOperator(mut operator) = commands().remove(0) else { unreachable!() };
    let id = std::mem::replace(&mut operator.id, NodeId::from_entropy([48; 16]));
    Command::ReplaceOperator { id, operator }
}

pub(super) fn subject() -> Box<LoginSubject> {
    LoginSubject { id: "7".into(), name: Some("ann".into()) }.into()
}
