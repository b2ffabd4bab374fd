//! The roles that a certificate can confer. Invariant: each role has its own OU and its own DNS
//! name.

use std::fmt;

/// The role of the holder of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    /// A manager. Only managers accept TLS connections.
    Manager,
    /// A machine that runs tasks.
    Node,
    /// A person or a tool that manages the cluster.
    Operator,
}

impl Role {
    const ALL: [Self; 3] = [Self::Manager, Self::Node, Self::Operator];

    /// The short name of the role. The certificate also contains it as a DNS name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Manager => "manager",
            Self::Node => "node",
            Self::Operator => "operator",
        }
    }

    /// The organisational unit (OU) in the certificate's subject.
    #[must_use]
    pub fn unit(self) -> &'static str {
        match self {
            Self::Manager => "keyhole-manager",
            Self::Node => "keyhole-node",
            Self::Operator => "keyhole-operator",
        }
    }

    #[must_use]
    pub fn from_unit(unit: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.unit() == unit)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
