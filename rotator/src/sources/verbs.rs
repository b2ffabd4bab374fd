//! The verbs of the contract, the same for all kinds of server.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::{join_all, try_join_all};
use keyhole_domain::Diagnosis;
use keyhole_domain::rotator::MAY_STILL_ACCEPT;
use keyhole_secmem::SecretBytes;
use tokio::time::{Instant, sleep};

use super::failure::Failure;
use super::login::{Login, Password};
use super::server::{
    ConnectedServer, LoginChange, Reachability, Role, Server, Servers, Session, probe,
};
use super::settings::{Address, Format, Settings};
use super::{roles, wrong_password};
use crate::contract::{
    self, ActiveCredential, AdoptRequest, CredentialList, CredentialUser, EmptyAnswer, EndAnswer,
    EndRequest, ListRequest, MakeRequest, NewCredential, OWN_PROGRAM, RunNumber, TestRequest,
    UsedBy, UsedRequest,
};

/// After this long without a session, no login that started before the revocation is still in
/// flight.
const QUIET_DELAY: Duration = Duration::from_millis(250);
/// The longest single sampling query. It must return before the client's timeout.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long closed sessions may need to disappear.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a change may take to reach a replica.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn parse_settings<S: Server>(given: contract::Settings) -> Result<Settings, Failure> {
    let mut settings = Settings::read(given)?;
    S::prepare(&mut settings)?;
    Ok(settings)
}

/// Locks each of these servers, and returns the roles of all.
async fn lock<S: Server>(
    servers: &mut [&mut ConnectedServer<S>],
) -> Result<Vec<Vec<Role>>, Failure> {
    let mut roles_by_server = Vec::new();
    for connected in servers {
        connected.server.lock().await?;
        roles_by_server.push(connected.server.roles().await?);
    }
    Ok(roles_by_server)
}

pub(super) async fn make<S: Server>(request: MakeRequest) -> Result<NewCredential, Failure> {
    let settings = parse_settings::<S>(request.settings.clone())?;
    let mut servers = Servers::<S>::connect(&settings).await?;
    let mut targets = servers.with_own_users()?;
    let roles = lock(&mut targets).await?;
    for (connected, roles) in targets.iter().zip(&roles) {
        roles::require_all(roles, &settings, &connected.info.administrator)?;
    }
    let roles = roles.concat();
    roles::reject_stale_run(&request.run, &roles)?;
    let known = [request.known.as_slice(), &request.keep].concat();
    roles.iter().try_for_each(|role| roles::require_owned(role, &settings, &known))?;

    let role = roles::choose(&request, &settings, &roles)?;
    // A session opened with an earlier password may be the attacker's.
    let roles_to_revoke: Vec<&String> = settings
        .roles
        .iter()
        .filter(|name| request.now && *name != role && !request.keep.contains(name))
        .collect();

    // A password that a restart would take away is better only than one that has leaked.
    let must_last = !request.check && !request.now;
    if must_last {
        for connected in &mut targets {
            connected.server.save().await?;
        }
    }

    let password = Password::random()?;
    for connected in targets {
        for other in &roles_to_revoke {
            connected.server.change(other, &request.run, LoginChange::Revoke).await?;
        }
        connected.server.change(role, &request.run, LoginChange::SetPassword(&password)).await?;
        if must_last {
            connected.server.save().await?;
        } else if request.now {
            // A failure is reported later, when the leaked credential is revoked.
            let _ = connected.server.save().await;
        }
        connected.server.commit().await?;
    }
    let mut warnings = Vec::new();
    if request.now {
        for other in roles_to_revoke {
            // A failure is reported later, when the leaked credential is revoked.
            let _ = close_everywhere(&mut servers, other).await;
        }
        // Later, nothing tells these sessions from those of the new password.
        if let Err(failure) = close_everywhere(&mut servers, role).await {
            warnings.push(format!("{MAY_STILL_ACCEPT} of {role} in an older session: {failure}"));
        }
    }

    let value = secret_value::<S>(&settings, &Login::new(role, &password))?;
    Ok(NewCredential { id: role.clone(), value, expires: None, warnings })
}

pub(super) fn secret_value<S: Server>(
    settings: &Settings,
    login: &Login,
) -> Result<SecretBytes, Failure> {
    let mut value = S::value(settings, login).into_bytes();
    if settings.format == Format::Json {
        value = login.json(settings, S::DEFAULT_PORT, &zeroize::Zeroizing::new(value));
    }
    SecretBytes::copy_and_wipe(&mut value).map_err(|error| Failure::new(error.to_string()))
}

pub(super) async fn test<S: Server>(request: TestRequest) -> Result<EmptyAnswer, Failure> {
    let settings = parse_settings::<S>(request.settings)?;
    settings.check_role(&request.id)?;
    let login = Login::from_value(&request.value)?;
    if !settings.login_test {
        return require_enabled::<S>(&settings, &request.id).await;
    }
    let outcomes =
        join_all(settings.servers().map(|address| log_in::<S>(&settings, address, &login))).await;
    let any_succeeded = outcomes.iter().any(Result::is_ok);
    for outcome in outcomes {
        match outcome {
            Ok(user) if user == request.id => {}
            Ok(user) => {
                return Err(Failure::new(format!(
                    "the value logs in as {user}, not as {}",
                    request.id
                )));
            }
            // After a leak, one server that lags must not keep the old password valid on all others.
            Err(_) if any_succeeded && request.now => {}
            Err((failure, Reachability::Accepted)) => {
                return Err(add_login_hint::<S>(&settings, &request.id, failure).await);
            }
            // An unreachable server gets the password later.
            Err(_) if any_succeeded => {}
            Err((failure, _)) => return Err(failure),
        }
    }
    Ok(EmptyAnswer {})
}

/// Logs in to one server, with retries in case it is a lagging replica.
async fn log_in<S: Server>(
    settings: &Settings,
    address: &Address,
    login: &Login,
) -> Result<String, (Failure, Reachability)> {
    let started = Instant::now();
    let mut delay = Duration::from_millis(200);
    loop {
        let failure = match S::log_in(settings, address, login).await {
            Ok(user) => return Ok(user),
            Err(failure) => failure,
        };
        let reachability = probe::<S>(address).await;
        if !S::USERS_REPLICATE
            || reachability == Reachability::Down
            || started.elapsed() + delay > REPLICATION_TIMEOUT
        {
            return Err((failure, reachability));
        }
        sleep(delay).await;
        delay *= 2;
    }
}

/// Adds a hint to a rejected login if the role may be restricted to other hosts.
async fn add_login_hint<S: Server>(settings: &Settings, role: &str, failure: Failure) -> Failure {
    let servers = Servers::<S>::connect(settings).await.ok();
    let hosts = match servers.and_then(|servers| servers.connected.into_iter().next()) {
        Some(mut connected) => connected.server.allowed_hosts(role).await,
        None => None,
    };
    match hosts {
        Some(hosts) => Failure::new(format!(
            "{role} may log in only from {hosts}; if the rotator is elsewhere, write login-test = false ({failure})"
        )),
        None if failure.diagnosis == Some(Diagnosis::NO_HBA_ENTRY) => Failure::new(format!(
            "{failure}; if only other machines may log in, write login-test = false"
        )),
        None => failure,
    }
}

async fn require_enabled<S: Server>(
    settings: &Settings,
    name: &str,
) -> Result<EmptyAnswer, Failure> {
    for connected in Servers::<S>::connect(settings).await?.with_own_users()? {
        if !is_enabled(&connected.server.roles().await?, name) {
            return Err(Failure::new(format!("{name} cannot log in at {}", connected.address)));
        }
    }
    Ok(EmptyAnswer {})
}

fn is_enabled(roles: &[Role], name: &str) -> bool {
    roles.iter().any(|role| role.name == name && role.can_log_in)
}

pub(super) async fn used<S: Server>(request: UsedRequest) -> Result<UsedBy, Failure> {
    let settings = parse_settings::<S>(request.settings)?;
    settings.check_role(&request.id)?;
    let Servers { mut connected, failed } = Servers::<S>::connect(&settings).await?;
    if let Some(failed) = failed.iter().find(|failed| failed.reachability != Reachability::Down) {
        return Err(Failure::new(format!(
            "cannot watch the logins on one of the servers: {}",
            failed.failure
        )));
    }
    let time = Duration::from_secs(request.watch);
    let usages = try_join_all(
        connected.iter_mut().map(|connected| watch(&mut connected.server, &request.id, time)),
    )
    .await?;
    Ok(UsedBy {
        no_logins: false,
        exact: usages.iter().all(|used| used.exact),
        sessions: Some(usages.iter().flat_map(|used| &used.sessions).flatten().cloned().collect()),
        by: usages.into_iter().flat_map(|used| used.by).collect(),
        unwatched: failed.into_iter().map(|failed| failed.failure.to_string()).collect(),
    })
}

async fn watch(server: &mut impl Server, role: &str, time: Duration) -> Result<UsedBy, Failure> {
    let before = server.login_count(role).await?;
    let mut seen = SeenSessions::default();
    for session in server.sessions(role).await? {
        seen.record(session, None);
    }

    let deadline = Instant::now() + time;
    while Instant::now() < deadline {
        let time = deadline.saturating_duration_since(Instant::now()).min(WATCH_INTERVAL);
        let sessions = server.watch(role, time).await?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        for session in sessions {
            seen.record(session, Some(now));
        }
    }

    let sessions = Some(seen.foreign_ids());
    let mut by = seen.into_users();
    let after = server.login_count(role).await?;
    let counted = before.zip(after).and_then(|(before, after)| after.checked_sub(before));
    if let Some(logins @ 1..) = counted
        && by.iter().all(|user| user.logins == 0)
    {
        by.push(CredentialUser {
            from: contract::UNKNOWN_ADDRESS.to_owned(),
            program: String::new(),
            logins,
            last: None,
        });
    }
    Ok(UsedBy { by, exact: counted.is_some(), sessions, ..UsedBy::default() })
}

pub(super) async fn end<S: Server>(request: EndRequest) -> Result<EndAnswer, Failure> {
    let settings = parse_settings::<S>(request.settings)?;
    settings.check_role(&request.id)?;
    let mut servers = Servers::<S>::connect(&settings).await?;
    let mut targets = servers.with_own_users()?;
    let roles = lock(&mut targets).await?;
    roles::reject_stale_run(&request.run, &roles.concat())?;
    let mut answer = EndAnswer::default();
    for (connected, roles) in targets.into_iter().zip(roles) {
        // Somebody may have removed the role. Then it cannot log in either.
        if let Some(role) = roles.iter().find(|role| role.name == request.id) {
            roles::require_owned(role, &settings, std::slice::from_ref(&request.id))?;
            connected.server.change(&request.id, &request.run, LoginChange::Revoke).await?;
        }
        if !request.check
            && let Err(failure) = connected.server.save().await
        {
            answer.warnings.push(format!(
                "{MAY_STILL_ACCEPT} after its next start, and would then forget the new one: {failure}"
            ));
        }
        connected.server.commit().await?;
    }

    if request.now {
        wait_for_replicas(&mut servers, &request.id, &mut answer.warnings).await;
        answer.closed = close_everywhere(&mut servers, &request.id).await.map_err(|failure| {
            Failure::new(format!("{} can no longer log in, but {failure}", request.id))
        })?;
    }

    if request.now || !S::USERS_REPLICATE {
        for failure in servers.failures() {
            answer.warnings.push(format!("{MAY_STILL_ACCEPT}: {failure}"));
        }
        if let Some(addresses) = servers.unlisted_replicas() {
            answer.warnings.push(format!(
                "{MAY_STILL_ACCEPT}: a replica at {addresses}; name each one in replicas"
            ));
        }
    }
    if request.now {
        answer.warnings.extend(pooler_warning(&servers));
    }
    Ok(answer)
}

/// Waits until each replica has disabled the role, or adds a warning.
///
/// Until the revocation has replicated, the password could still open a session on a replica.
async fn wait_for_replicas<S: Server>(
    servers: &mut Servers<S>,
    name: &str,
    warnings: &mut Vec<String>,
) {
    let deadline = Instant::now() + REPLICATION_TIMEOUT;
    for connected in servers.connected.iter_mut().filter(|server| server.info.is_replica) {
        loop {
            let roles = connected.server.roles().await;
            if roles.is_ok_and(|roles| !is_enabled(&roles, name)) {
                break;
            }
            if Instant::now() > deadline {
                warnings.push(format!(
                    "{MAY_STILL_ACCEPT}: the replica at {} is behind",
                    connected.address
                ));
                break;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
}

fn pooler_warning<S>(servers: &Servers<S>) -> Option<String> {
    let address = &servers.connected.iter().find(|server| server.info.may_have_pooler)?.address;
    Some(format!(
        "if {address} is a pooler such as PgBouncer, --now cannot disconnect its clients, which \
         regain access when a later rotation reuses their role; after a leak, restart the pooler"
    ))
}

async fn close_everywhere<S: Server>(servers: &mut Servers<S>, role: &str) -> Result<u64, Failure> {
    let closed = join_all(
        servers.connected.iter_mut().map(|connected| close_all(&mut connected.server, role)),
    )
    .await;
    closed.into_iter().sum()
}

/// Closes sessions until none is left, because a login may have been in flight during the
/// revocation.
async fn close_all(server: &mut impl Server, role: &str) -> Result<u64, Failure> {
    let mut closed = BTreeSet::new();
    let started = Instant::now();
    let mut last_seen = started;
    while last_seen.elapsed() < QUIET_DELAY {
        if started.elapsed() > CLOSE_TIMEOUT {
            return Err(Failure::new(format!("the open sessions of {role} could not be closed")));
        }
        let open = server.sessions(role).await;
        // The list has names that clients choose, so closing them must not depend on it.
        server.close_sessions(role).await?;
        let open = open?;
        if !open.is_empty() {
            last_seen = Instant::now();
        }
        closed.extend(open.into_iter().map(|session| session.id));
        sleep(Duration::from_millis(10)).await;
    }
    Ok(closed.len() as u64)
}

pub(super) async fn list<S: Server>(request: ListRequest) -> Result<CredentialList, Failure> {
    let settings = parse_settings::<S>(request.settings)?;
    let mut servers = Servers::<S>::connect(&settings).await?;
    let mut listed = CredentialList { problems: servers.failures(), ..CredentialList::default() };
    for connected in servers.with_own_users()? {
        let roles = connected.server.roles().await?;
        roles::require_all(&roles, &settings, &connected.info.administrator)?;
        roles.iter().try_for_each(|role| roles::require_owned(role, &settings, &request.known))?;
        connected.server.report_storage(request.may_save, &mut listed).await?;
        if let Some(role) = &settings.old_role
            && let Some(login) = connected.server.old_login(role).await?
        {
            listed.reminders.push(login.reminder(role));
        }
        // Failed logins may lock a role, so this one is not in use. Its next password unlocks it.
        if request.try_wrong_password
            && let Some(spare) = roles.iter().find(|role| !role.can_log_in)
            && let Some(text) =
                wrong_password::check::<S>(&settings, &connected.address, &spare.name).await?
        {
            listed.unprotected = Some(text);
        }
        let active = roles.into_iter().filter(|role| role.can_log_in);
        listed
            .servers
            .push(active.map(|role| ActiveCredential { id: role.name, run: role.run }).collect());
    }

    if let Err(failure) = servers.require_whole_cluster().await {
        listed.problems.push(failure.to_string());
    }
    let has_only_replicas =
        servers.failed.is_empty() && servers.connected.iter().all(|server| server.info.is_replica);
    match servers.unlisted_replicas() {
        Some(addresses) if S::USERS_REPLICATE => listed.warnings.push(format!(
            "a replica is connected from {addresses}; add it to the setting replicas, or the \
             rotator misses its logins and --now leaves its sessions open"
        )),
        Some(addresses) => listed.problems.push(format!(
            "a replica is connected from {addresses}, and has its own users; add it to the \
             setting replicas"
        )),
        None if has_only_replicas => {
            listed.problems.push(
                "all servers are replicas, and their primary has its own users; add the primary \
                 to the setting hosts"
                    .to_owned(),
            );
        }
        None => {}
    }
    listed.warnings.extend(pooler_warning(&servers));
    listed.reminders.extend(servers.unverified_reminder(&settings));
    Ok(listed)
}

pub(super) async fn adopt<S: Server>(request: AdoptRequest) -> Result<EmptyAnswer, Failure> {
    let settings = parse_settings::<S>(request.settings)?;
    let mut servers = Servers::<S>::connect(&settings).await?;
    let mut targets = servers.with_own_users()?;
    let roles = lock(&mut targets).await?;
    for (connected, roles) in targets.into_iter().zip(roles) {
        roles::require_all(&roles, &settings, &connected.info.administrator)?;
        for role in roles.iter().filter(|role| !roles::is_owned(role, &settings, &request.known)) {
            connected.server.change(&role.name, &RunNumber::adopted(), LoginChange::Keep).await?;
        }
        connected.server.save().await?;
        connected.server.commit().await?;
    }
    Ok(EmptyAnswer {})
}

/// The observed sessions by id, each with the time when it first appeared.
#[derive(Default)]
struct SeenSessions(BTreeMap<String, (Session, Option<u64>)>);

impl SeenSessions {
    /// `seen_at_secs` is `None` for sessions that predate the watch.
    fn record(&mut self, session: Session, seen_at_secs: Option<u64>) {
        let program = session.program.clone();
        let (recorded, _) = self.0.entry(session.id.clone()).or_insert((session, seen_at_secs));
        if recorded.program == OWN_PROGRAM {
            recorded.program = program;
        }
    }

    /// Returns the ids of the sessions that are not the rotator's own.
    ///
    /// A pooler keeps the session of the rotator's test, and hands it to an application,
    /// so that session has to count as new from then on.
    fn foreign_ids(&self) -> BTreeSet<String> {
        let foreign = self.0.iter().filter(|(_, (session, _))| session.program != OWN_PROGRAM);
        foreign.map(|(id, _)| id.clone()).collect()
    }

    fn into_users(self) -> Vec<CredentialUser> {
        let mut by = BTreeMap::<(String, String), CredentialUser>::new();
        for (session, seen_at_secs) in self.0.into_values() {
            let key = (session.from.clone(), session.program.clone());
            let user = by.entry(key).or_insert_with(|| CredentialUser {
                from: session.from,
                program: session.program,
                logins: 0,
                last: None,
            });
            user.logins += u64::from(seen_at_secs.is_some());
            user.last = user.last.max(session.since.or(seen_at_secs));
        }
        by.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotator_session_becomes_foreign_when_a_pooler_reuses_it() {
        let mut seen = SeenSessions::default();
        let counts = [OWN_PROGRAM, "", OWN_PROGRAM].map(|program| {
            let program = program.to_owned();
            seen.record(
                Session { id: "1".into(), from: "local".into(), program, since: None },
                None,
            );
            seen.foreign_ids().len()
        });
        assert_eq!(counts, [0, 1, 1]);
    }

    #[test]
    fn sessions_are_counted_by_address_and_program() {
        let session = |id: &str, program: &str, since| Session {
            id: id.into(),
            from: "10.0.0.9".into(),
            program: program.into(),
            since,
        };
        let mut seen = SeenSessions::default();
        seen.record(session("1", "java", None), None);
        seen.record(session("1", "java", None), Some(70));
        seen.record(session("2", "psql", Some(50)), None);
        seen.record(session("3", "psql", Some(71)), Some(72));
        let user = |program: &str, logins, last| CredentialUser {
            from: "10.0.0.9".into(),
            program: program.into(),
            logins,
            last,
        };
        assert_eq!(seen.into_users(), [user("java", 0, None), user("psql", 1, Some(71))]);
    }
}
