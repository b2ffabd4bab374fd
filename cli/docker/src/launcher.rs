//! Puts the launcher in front of a container's command, its health check, and what `exec` runs in it.
//!
//! Invariant: the engine gets only the names of variables and files.

mod volume;

use axum::extract::Request;
use axum::response::Response;
use keyhole_launcher::Environment;
use keyhole_terminal::failure::Failure;
use serde_json::{Value, json};

use crate::http::{items, read_json, refused, replace_body, text};
use crate::session::DockerSession;

const DIRECTORY: &str = "/.keyhole";
const PATH: &str = "/.keyhole/keyhole-launch";

/// Changes the request for a new container, so that it gets these variables.
pub(crate) async fn add_to(
    session: &DockerSession,
    container: &mut Value,
    environment: &Environment,
) -> Result<(), Failure> {
    if environment.is_empty() {
        return Ok(());
    }
    let image = inspect_image(session, container).await?;

    let mut environment = environment.clone();
    for name in env_names(container) {
        if !environment.files.is_empty()
            || environment.variables.iter().any(|variable| variable.name() == name)
        {
            environment.kept.push(name.to_owned());
        }
    }

    let mut launcher = vec![json!(PATH)];
    launcher.extend(environment.to_args().into_iter().map(Value::from));
    launcher.push(json!("--"));
    wrap_command(container, &image["Config"], &launcher)?;
    launcher.insert(1, json!("--health-check"));
    wrap_health_check(container, &image["Config"], &launcher);

    let volume =
        session.launcher_volume.get_or_try_init(|| volume::ensure(&session.engine, &image)).await?;
    let mut mounts = items(&container["HostConfig"]["Mounts"]).to_vec();
    mounts.push(json!({"Type": "volume", "Source": volume, "Target": DIRECTORY, "ReadOnly": true}));
    container["HostConfig"]["Mounts"] = mounts.into();
    Ok(())
}

/// Changes the request for a container that mounts the volumes of `owner`, and so its launcher, so
/// that it gets the same variables.
pub(crate) async fn inherit(
    session: &DockerSession,
    container: &mut Value,
    owner: &Value,
) -> Result<(), Failure> {
    let Some(launcher) = prefix(owner) else { return Ok(()) };
    let image = inspect_image(session, container).await?;
    let launcher = with_overrides(launcher, container);
    wrap_command(container, &image["Config"], &launcher)
}

async fn inspect_image(session: &DockerSession, container: &Value) -> Result<Value, Failure> {
    let name = text(&container["Image"]);
    let image = session.engine.get(&format!("/images/{name}/json")).await?;
    // Docker's client then pulls the image, and asks again.
    Ok(image.ok_or_else(|| tonic::Status::not_found(format!("No such image: {name}")))?)
}

/// The launcher's command line up to `--`, with options that keep the variables that `request` sets.
fn with_overrides(launcher: &[Value], request: &Value) -> Vec<Value> {
    let overrides =
        Environment { kept: env_names(request).map(str::to_owned).collect(), ..Default::default() };
    let mut command = launcher.to_vec();
    command.extend(overrides.to_args().into_iter().map(Value::from));
    command.push(json!("--"));
    command
}

/// The variables that a request for a container or an `exec` sets itself.
pub(crate) fn env_names(request: &Value) -> impl Iterator<Item = &str> {
    items(&request["Env"]).iter().filter_map(|entry| Some(text(entry).split_once('=')?.0))
}

/// Prepends the launcher to the container's entry point.
///
/// The engine ignores the image's command once there is an entry point, so this applies the engine's defaults.
fn wrap_command(container: &mut Value, image: &Value, launcher: &[Value]) -> Result<(), Failure> {
    if items(&container["Entrypoint"]).is_empty() && items(&container["Cmd"]).is_empty() {
        container["Cmd"] = image["Cmd"].clone();
    }
    let entry_point = match &container["Entrypoint"] {
        Value::Null => items(&image["Entrypoint"]),
        explicit => items(explicit),
    };
    let entry_point = if entry_point == [""] { &[] } else { entry_point };
    if entry_point.is_empty() && items(&container["Cmd"]).is_empty() {
        return Err(refused(
            "no command specified: the image has none, so give the container a command",
        ));
    }
    container["Entrypoint"] = [launcher, entry_point].concat().into();
    Ok(())
}

fn wrap_health_check(container: &mut Value, image: &Value, launcher: &[Value]) {
    let mut check = image["Healthcheck"].clone();
    for (key, setting) in container["Healthcheck"].as_object().into_iter().flatten() {
        // An empty or zero setting is inherited from the image.
        if ![Value::Null, json!(0), json!([])].contains(setting) {
            check[key] = setting.clone();
        }
    }
    let command = match items(&check["Test"]) {
        [kind, command @ ..] if kind == "CMD" => command.to_vec(),
        [kind, script @ ..] if kind == "CMD-SHELL" => {
            [&[json!("/bin/sh"), json!("-c")], script].concat()
        }
        _ => return,
    };
    check["Test"] = [&[json!("CMD")], launcher, &command].concat().into();
    container["Healthcheck"] = check;
}

/// The launcher and its options, without `--`. `None` if the container has no variables from Keyhole.
pub(crate) fn prefix(container: &Value) -> Option<&[Value]> {
    let args = items(&container["Config"]["Entrypoint"]).split(|arg| arg == "--").next()?;
    (args.first()? == PATH).then_some(args)
}

/// Prepares a command in a running container, with the container's variables.
pub(crate) async fn exec(
    session: &DockerSession,
    id: &str,
    request: Request,
) -> Result<Response, Failure> {
    let container =
        session.engine.get(&format!("/containers/{id}/json")).await?.unwrap_or_default();
    let Some(launcher) = prefix(&container) else { return session.forward(request).await };
    let (mut parts, body) = request.into_parts();
    let mut exec = read_json(body).await?;
    if !items(&exec["Cmd"]).is_empty() {
        let mut command = with_overrides(launcher, &exec);
        command.extend_from_slice(items(&exec["Cmd"]));
        exec["Cmd"] = command.into();
    }
    let body = replace_body(&mut parts.headers, &exec);
    session.forward(Request::from_parts(parts, body)).await
}
