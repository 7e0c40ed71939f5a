//! Translates Ingresses, their annotations, Traefik's objects and Gateways into routes, without I/O.

pub(crate) mod annotations;
pub(crate) mod gateway;
pub(crate) mod ingress_routes;
pub(crate) mod routing_builder;
pub(crate) mod traefik;
