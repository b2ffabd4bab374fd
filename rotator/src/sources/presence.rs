//! The verb `meet`. A rotator shows itself through a session with a marker, which needs no further
//! right, writes nothing, and ends with the rotator.

use futures::future::join_all;

use super::failure::Failure;
use super::server::{MarkedSession, Server, Servers};
use super::verbs::parse_settings;
use crate::contract::{MeetRequest, Meeting, Presence};

fn parse_presence(session: &MarkedSession, prefix: &str) -> Option<Presence> {
    let mut numbers = session.text.split_once(prefix)?.1.split(':').map(str::parse::<u64>);
    let process = numbers.next()?.ok()?;
    let running_seconds = numbers.next()?.ok()?.saturating_add(session.age_seconds);
    Some(Presence { process, running_seconds })
}

pub(super) async fn meet<S: Server>(request: MeetRequest) -> Result<Meeting, Failure> {
    let settings = parse_settings::<S>(request.settings)?;
    // Staging and production may use one server, with the same name for their secrets.
    let prefix =
        format!("keyhole-rotator:{}:", settings.roles.iter().min().map_or("", String::as_str));
    let mut servers = Servers::<S>::connect(&settings).await?;
    let targets = servers.with_own_users()?;
    let mut meeting = Meeting::default();
    if let Some(Presence { process, running_seconds }) = request.show {
        let marker = format!("{prefix}{process}:{running_seconds}:");
        let shown = join_all(targets.into_iter().map(|target| target.server.show(&marker))).await;
        shown.into_iter().collect::<Result<(), _>>()?;
    } else {
        for target in targets {
            let sessions = target.server.marked_sessions().await?;
            meeting
                .present
                .extend(sessions.iter().filter_map(|session| parse_presence(session, &prefix)));
        }
    }
    Ok(meeting)
}
