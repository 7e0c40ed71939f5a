//! Renders the page and its sections as HTML. The templates escape all text from the cluster.

use askama::Template;
use cluster::raft_status::RaftStatus;
use jiff::Timestamp;
use problems::machines::MachineSummary;
use problems::rows::{EventRow, NodeRow, PodRow};

use crate::DashboardConfig;
use crate::pages::chart_panel::ChartPanel;
use crate::pages::log::LogContent;
use crate::status::{DashboardStatus, LimitedRows};

pub(crate) const STYLE_SHEET: &str = include_str!("../../assets/style.css");
pub(crate) const LIVE_SCRIPT: &str = include_str!("../../assets/live.js");
pub(crate) const ICON: &str = include_str!("../../assets/icon.svg");

#[derive(Template)]
#[template(path = "page.html")]
pub(crate) struct PageTemplate<'a> {
    pub(crate) config: &'a DashboardConfig,
    pub(crate) view: &'a DashboardStatus,
    pub(crate) now: Timestamp,
    pub(crate) is_signed_in: bool,
}

/// The page of a node with its machine. The Node object or the report of the machine can be missing.
#[derive(Template)]
#[template(path = "node.html")]
pub(crate) struct NodePageTemplate<'a> {
    pub(crate) config: &'a DashboardConfig,
    pub(crate) name: &'a str,
    pub(crate) node: Option<&'a NodeRow>,
    pub(crate) machine: Option<&'a MachineSummary>,
    pub(crate) page_path: String,
    pub(crate) hides_text: bool,
    /// Has only the pods of this node.
    pub(crate) view: &'a DashboardStatus,
    pub(crate) panel: ChartPanel,
    pub(crate) log: LogContent,
    pub(crate) now: Timestamp,
    pub(crate) is_signed_in: bool,
}

/// The page of a pod, with the log of one of its containers.
#[derive(Template)]
#[template(path = "pod.html")]
pub(crate) struct PodPageTemplate<'a> {
    pub(crate) config: &'a DashboardConfig,
    pub(crate) pod: &'a PodRow,
    pub(crate) container: &'a str,
    pub(crate) page_path: String,
    pub(crate) events: LimitedRows<EventRow>,
    pub(crate) hides_text: bool,
    pub(crate) panel: ChartPanel,
    pub(crate) log: LogContent,
    pub(crate) now: Timestamp,
    pub(crate) is_signed_in: bool,
}

#[derive(Template)]
#[template(path = "raft.html")]
pub(crate) struct RaftPageTemplate<'a> {
    pub(crate) config: &'a DashboardConfig,
    pub(crate) raft: RaftStatus,
    pub(crate) is_signed_in: bool,
}

/// The form in which users enter a token.
#[derive(Template)]
#[template(path = "login.html")]
pub(crate) struct LoginTemplate<'a> {
    pub(crate) config: &'a DashboardConfig,
    /// The path of the page to show after the sign-in.
    pub(crate) next: &'a str,
    /// Why the last token was not accepted. Empty at the first attempt.
    pub(crate) error: &'a str,
    /// Whether the page asks for the token. Otherwise it has links to HTTPS and to the form without encryption.
    pub(crate) has_form: bool,
    /// The host and the port for the link to HTTPS.
    pub(crate) host: Option<http::uri::Authority>,
    /// False if others in the network can read the token.
    pub(crate) is_confidential: bool,
    pub(crate) is_signed_in: bool,
}

/// A part of the page that is updated separately. Its id names both the HTML element and the server-sent
/// event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PageSection {
    Alerts,
    Problems,
    Headline,
    Sites,
    Pods,
    Nodes,
    History,
    Claims,
    Devices,
    Services,
    Events,
}

macro_rules! sections {
    ($($name:ident $path:literal),*) => {
        $(
            #[derive(Template)]
            #[template(path = $path)]
            struct $name<'a> {
                view: &'a DashboardStatus,
                now: Timestamp,
            }
        )*
    };
}

sections!(Alerts "sections/alerts.html", Problems "sections/problems.html", Nodes "sections/nodes.html", Pods "sections/pods.html", Services "sections/services.html", Events "sections/events.html");

#[derive(Template)]
#[template(path = "sections/claims.html")]
struct ClaimsTemplate<'a> {
    view: &'a DashboardStatus,
}

#[derive(Template)]
#[template(path = "sections/devices.html")]
struct DevicesTemplate<'a> {
    view: &'a DashboardStatus,
}

#[derive(Template)]
#[template(path = "sections/sites.html")]
struct SitesTemplate<'a> {
    view: &'a DashboardStatus,
}

#[derive(Template)]
#[template(path = "sections/history.html")]
struct HistoryTemplate<'a> {
    view: &'a DashboardStatus,
}

#[derive(Template)]
#[template(path = "sections/headline.html")]
struct HeadlineTemplate<'a> {
    view: &'a DashboardStatus,
}

impl PageSection {
    /// All sections, in page order.
    pub(crate) const ALL: [Self; 11] = [
        Self::Alerts,
        Self::Problems,
        Self::Headline,
        Self::Sites,
        Self::Pods,
        Self::Nodes,
        Self::History,
        Self::Claims,
        Self::Devices,
        Self::Services,
        Self::Events,
    ];

    pub(crate) fn id(self) -> &'static str {
        match self {
            Self::Alerts => "alerts",
            Self::Headline => "headline",
            Self::Sites => "sites",
            Self::Problems => "problems",
            Self::Nodes => "nodes",
            Self::History => "history",
            Self::Pods => "pods",
            Self::Services => "services",
            Self::Claims => "claims",
            Self::Devices => "devices",
            Self::Events => "events",
        }
    }

    /// Whether the section has the same content in both statuses, apart from ages.
    pub(crate) fn is_unchanged(self, old: &DashboardStatus, new: &DashboardStatus) -> bool {
        match self {
            Self::Alerts => {
                old.headline.away == new.headline.away && old.headline.disk_error == new.headline.disk_error
            }
            Self::Headline => old.headline == new.headline,
            Self::Sites => old.sites == new.sites,
            Self::Problems => {
                old.problems == new.problems
                    && old.problem_counts == new.problem_counts
                    && old.has_hidden_details == new.has_hidden_details
            }
            Self::Nodes => old.node_cards() == new.node_cards(),
            Self::History => old.history == new.history,
            Self::Pods => old.pods == new.pods && old.workloads == new.workloads,
            Self::Services => old.services == new.services,
            Self::Claims => old.claims == new.claims && old.deleted_volumes == new.deleted_volumes,
            Self::Devices => old.devices == new.devices,
            Self::Events => old.events == new.events,
        }
    }

    pub(crate) fn render(self, view: &DashboardStatus, now: Timestamp) -> Result<String, askama::Error> {
        match self {
            Self::Alerts => Alerts { view, now }.render(),
            Self::Headline => HeadlineTemplate { view }.render(),
            Self::Sites => SitesTemplate { view }.render(),
            Self::Problems => Problems { view, now }.render(),
            Self::History => HistoryTemplate { view }.render(),
            Self::Nodes => Nodes { view, now }.render(),
            Self::Pods => Pods { view, now }.render(),
            Self::Services => Services { view, now }.render(),
            Self::Claims => ClaimsTemplate { view }.render(),
            Self::Devices => DevicesTemplate { view }.render(),
            Self::Events => Events { view, now }.render(),
        }
    }
}
