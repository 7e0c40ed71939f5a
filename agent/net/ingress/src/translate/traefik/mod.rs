//! Translates Traefik's IngressRoutes and the objects that they and Ingresses refer to. Entry points are those of k3s:
//! `web` without TLS, and `websecure` with TLS.

pub(crate) mod backends;
pub(crate) mod objects;
pub(crate) mod routes;
pub(crate) mod rule_syntax;
pub(crate) mod tls;
pub(crate) mod transports;
