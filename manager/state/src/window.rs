//! The managers' part of `window=`. The nodes decide when a window is open.

use keyhole_domain::{AssignedWindow, SecretId, ServiceId};

use crate::apply::CommandEffects;
use crate::{Grant, Outcome, Rejection, RowKey, Service, ServiceRequest, State, min_level};

impl Service {
    pub fn has_window(&self) -> bool {
        self.live_grants().any(|grant| grant.window.is_on())
    }

    pub(crate) fn assigned_window(&self, grant: &Grant) -> Option<AssignedWindow> {
        grant.window.is_on().then(|| AssignedWindow {
            length: grant.window,
            requests: self.window_requests,
            opens_on_delivery: self.spec.on_rotate().is_none(),
        })
    }
}

impl State {
    /// Whether a service with a window gets this secret, or a result of it.
    pub fn reaches_window(&self, secret: SecretId) -> bool {
        let mut users =
            self.secret_and_results(secret).flat_map(|carrier| self.users_of(carrier.id));
        users.any(Service::has_window)
    }

    /// An older node cannot enforce a window, so its tasks would lose all their files.
    pub(crate) fn check_nodes_for_windows(
        &self,
        id: ServiceId,
        request: &ServiceRequest,
    ) -> Result<(), Rejection> {
        if !request.grants.iter().any(|grant| grant.window.is_on())
            || self.services.get(&id).is_some_and(Service::has_window)
        {
            return Ok(());
        }
        let mut nodes =
            self.tasks_of_service(id).running().filter_map(|task| self.nodes.get(&task.node));
        match nodes.find(|node| node.level < min_level::WINDOWS) {
            Some(node) => Err(Rejection::WindowOnOlderNode { hostname: node.hostname.clone() }),
            None => Ok(()),
        }
    }

    pub(crate) fn open_window(&mut self, id: ServiceId) -> Result<CommandEffects, Rejection> {
        let mut service = self.service(id)?.clone();
        if !service.has_window() {
            return Err(Rejection::NoWindow { name: service.name.to_string() });
        }
        service.window_requests += 1;
        self.services.remove(id);
        self.services.insert(service);
        let nodes = self.invalidate_service(id);
        Ok(CommandEffects {
            nodes,
            ..CommandEffects::rows([RowKey::Service(id)], Outcome::Service(id))
        })
    }
}
