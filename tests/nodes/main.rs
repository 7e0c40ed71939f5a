//! Tests that stop, disconnect or reconfigure nodes. Each starts a cluster of its own.

mod api_overload;
mod applications;
mod drills;
mod hack_up;
mod health;
mod ingress;
mod lan_server;
mod membership;
mod network;
mod node_commands;
mod pods;
mod responsiveness;
mod slow_link;
mod state;
