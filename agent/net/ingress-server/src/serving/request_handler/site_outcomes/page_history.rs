//! Finds the pages that keep failing although their application answers. Only visitors show these faults and their end.

use serde::{Deserialize, Serialize};

use super::request_history::{
    EXPIRING_ROUNDS, FAILING_ROUNDS, MIN_AGE_ROUNDS, MIN_FAILED_ROUNDS, SUSPECT_ROUNDS,
};

/// Browsers give up after 20 redirects, and a sign-in needs about five.
const MAX_REDIRECTS: u32 = 10;
/// Occasional client errors, such as a mistyped password, do not add up.
const CLIENT_ERROR_ROUNDS: u32 = 30;
const MAX_PAGES: usize = 8;
/// The other client errors are ordinary answers of WebDAV and of APIs.
const REFUSAL_STATUSES: [u16; 8] = [400, 401, 403, 404, 405, 413, 426, 429];

/// The most serious symptom sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum PageSymptom {
    RedirectLoop,
    /// The start page has this status of a client error.
    Refused(u16),
    /// The proxy refuses the body of the request.
    TooLarge,
    SlowStartPage,
    /// One page of a working site has this status.
    ServerError(u16),
    /// A script or a style sheet has the status 404.
    MissingAsset,
    /// Another page than the start page has this status of a client error.
    RefusedPage(u16),
}

impl PageSymptom {
    /// A repair often changes the path that the client requests, so the failed page is never served.
    fn may_be_caused_by_client(self) -> bool {
        matches!(self, Self::MissingAsset | Self::RefusedPage(_))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VisitResult {
    Served,
    Redirected { url: u64, sets_cookie: bool },
    Failed(PageSymptom),
}

/// A request and its result. It has only hashes, because paths can be secret.
#[derive(Clone, Copy, Debug)]
pub(super) struct PageVisit {
    /// Identifies the method and the path.
    pub page: u64,
    /// `None` for the methods that a client does not use to follow a redirect.
    pub url: Option<u64>,
    pub is_start_page: bool,
    /// Scanners on the internet cause client errors at any site.
    pub is_local: bool,
    pub result: VisitResult,
}

#[derive(Clone, Debug)]
struct RedirectChain {
    first: PageVisit,
    next_url: u64,
    length: u32,
}

/// Tells a lasting failure from a burst. Time is counted in rounds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct FailureSeries {
    is_lasting: bool,
    pub quiet_rounds: u32,
    age_rounds: u32,
    failed_rounds: u32,
}

impl FailureSeries {
    fn finish_round(&mut self) {
        let has_failed = self.quiet_rounds == 0;
        self.age_rounds += 1;
        self.quiet_rounds += 1;
        self.failed_rounds += u32::from(has_failed);
        self.is_lasting |=
            has_failed && self.age_rounds >= MIN_AGE_ROUNDS && self.failed_rounds >= MIN_FAILED_ROUNDS;
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct FailedPage {
    pub symptom: PageSymptom,
    pub page: u64,
    pub series: FailureSeries,
    /// True if the site serves other pages, as an API without a start page does.
    is_intended: bool,
}

impl FailedPage {
    /// A smaller upload to the same path does not show that the limit was raised.
    pub fn is_expiring(&self) -> bool {
        self.series.quiet_rounds > EXPIRING_ROUNDS
            || self.symptom == PageSymptom::TooLarge
            || self.symptom.may_be_caused_by_client()
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PageHistory {
    pub pages: Vec<FailedPage>,
    #[serde(skip)]
    chain: Option<RedirectChain>,
}

impl PageHistory {
    /// The result after a redirect counts for the page that the visitor has opened. Returns the visit of that page.
    pub fn record_visit(&mut self, visit: PageVisit) -> PageVisit {
        let chain = self.chain.take_if(|chain| Some(chain.next_url) == visit.url);
        let (first, length) = chain.map_or((visit, 1), |chain| (chain.first, chain.length + 1));
        match visit.result {
            VisitResult::Served => {
                self.pages.retain(|failed| failed.page != first.page && failed.page != visit.page);
                self.pages.retain(|failed| failed.symptom != PageSymptom::RefusedPage(404));
                for failed in &mut self.pages {
                    failed.is_intended |= matches!(failed.symptom, PageSymptom::Refused(_));
                }
            }
            VisitResult::Redirected { url, sets_cookie } => {
                self.pages
                    .retain(|failed| failed.page != visit.page || !failed.symptom.may_be_caused_by_client());
                self.chain = Some(RedirectChain { first, next_url: url, length });
                if length >= MAX_REDIRECTS || (visit.url == Some(url) && !sets_cookie) {
                    self.record_failure(first, PageSymptom::RedirectLoop);
                }
            }
            VisitResult::Failed(PageSymptom::Refused(status)) if !first.is_start_page => {
                self.record_failure(visit, PageSymptom::RefusedPage(status));
            }
            VisitResult::Failed(symptom) => self.record_failure(first, symptom),
        }
        first
    }

    fn record_failure(&mut self, visit: PageVisit, symptom: PageSymptom) {
        let is_relevant = match symptom {
            // An API or a bucket has no start page, and an allow list refuses visitors on purpose. The page's earlier
            // symptom has ended.
            PageSymptom::Refused(403 | 404) => return self.pages.retain(|failed| failed.page != visit.page),
            PageSymptom::RedirectLoop => visit.is_start_page || visit.is_local,
            PageSymptom::Refused(_) | PageSymptom::SlowStartPage => visit.is_start_page && visit.is_local,
            PageSymptom::TooLarge | PageSymptom::ServerError(_) | PageSymptom::MissingAsset => visit.is_local,
            PageSymptom::RefusedPage(status) => visit.is_local && REFUSAL_STATUSES.contains(&status),
        };
        if !is_relevant {
            return;
        }
        let max_pages = if symptom.may_be_caused_by_client() { MAX_PAGES / 2 } else { MAX_PAGES };
        if let Some(failed) = self.pages.iter_mut().find(|failed| failed.page == visit.page) {
            failed.is_intended &= matches!(symptom, PageSymptom::Refused(_));
            (failed.symptom, failed.series.quiet_rounds) = (symptom, 0);
        } else if self.pages.len() < max_pages {
            let series = FailureSeries::default();
            self.pages.push(FailedPage { symptom, page: visit.page, series, is_intended: false });
        }
    }

    /// New pods get the time to start again.
    pub fn record_new_endpoints(&mut self) {
        self.pages.retain(|failed| failed.series.is_lasting || failed.is_intended);
    }

    /// These symptoms would otherwise outlast an outage of the whole site.
    pub fn forget_symptoms_of_outage(&mut self) {
        self.pages.retain(|failed| {
            !matches!(failed.symptom, PageSymptom::SlowStartPage | PageSymptom::ServerError(_))
        });
    }

    /// Returns false if the history can be dropped.
    pub fn finish_round(&mut self) -> bool {
        self.chain = None;
        self.pages.retain_mut(|FailedPage { series, symptom, .. }| {
            series.finish_round();
            series.quiet_rounds
                <= if symptom.may_be_caused_by_client() {
                    CLIENT_ERROR_ROUNDS
                } else if series.is_lasting {
                    FAILING_ROUNDS
                } else {
                    SUSPECT_ROUNDS
                }
        });
        !self.pages.is_empty()
    }

    pub fn worst_page(&self) -> Option<&FailedPage> {
        let lasting = self.pages.iter().filter(|failed| failed.series.is_lasting && !failed.is_intended);
        lasting.min_by_key(|failed| failed.symptom)
    }
}

#[cfg(test)]
mod tests {
    use super::PageSymptom::{MissingAsset, RedirectLoop, Refused, RefusedPage, TooLarge};
    use super::VisitResult::{Failed, Redirected, Served};
    use super::*;

    /// Page 0 is the start page.
    fn visit(page: u64, result: VisitResult) -> PageVisit {
        PageVisit { page, url: Some(page), is_start_page: page == 0, is_local: true, result }
    }

    fn redirect(page: u64, url: u64) -> PageVisit {
        visit(page, Redirected { url, sets_cookie: false })
    }

    fn run(history: &mut PageHistory, rounds: u32, visits: &[PageVisit]) -> Option<PageSymptom> {
        for _ in 0..rounds {
            for visit in visits {
                history.record_visit(*visit);
            }
            history.finish_round();
        }
        history.worst_page().map(|failed| failed.symptom)
    }

    #[test]
    fn only_pages_that_fail_for_their_users_count() {
        let not_found = |page| visit(page, Failed(Refused(404)));
        let bad_request = |page| visit(page, Failed(Refused(400)));
        for (visits, expected) in [
            (vec![not_found(0)], None),
            (vec![visit(0, Failed(Refused(403)))], None),
            (vec![redirect(0, 1), not_found(1)], None),
            (vec![bad_request(0)], Some(Refused(400))),
            (vec![redirect(0, 1), bad_request(1)], Some(Refused(400))),
            (vec![not_found(1)], Some(RefusedPage(404))),
            (vec![visit(0, Served), not_found(1)], None),
            (vec![visit(0, Served), visit(1, Failed(Refused(403)))], Some(RefusedPage(403))),
            (vec![visit(1, Failed(Refused(403))), redirect(1, 0)], None),
            (vec![visit(0, Served), visit(1, Failed(MissingAsset))], Some(MissingAsset)),
            (vec![PageVisit { is_local: false, ..bad_request(0) }], None),
            (vec![bad_request(0), visit(1, Served)], None),
            (vec![redirect(0, 0), visit(1, Served)], Some(RedirectLoop)),
            ([redirect(0, 1), redirect(1, 0)].repeat(10), Some(RedirectLoop)),
            (vec![redirect(0, 1); 20], None),
            (vec![redirect(0, 1), redirect(1, 0), visit(0, Served)], None),
            (vec![visit(0, Redirected { url: 0, sets_cookie: true })], None),
            (vec![PageVisit { url: None, ..redirect(1, 1) }], None),
            (vec![visit(0, Served), visit(1, Failed(TooLarge))], Some(TooLarge)),
        ] {
            assert_eq!(run(&mut PageHistory::default(), 50, &visits), expected, "{visits:?}");
        }
    }

    #[test]
    fn fault_ends_when_its_page_is_served_or_expires_without_visitors() {
        let mut history = PageHistory::default();
        assert_eq!(run(&mut history, MIN_AGE_ROUNDS - 1, &[redirect(0, 0)]), None);
        assert_eq!(run(&mut history, 1, &[redirect(0, 0)]), Some(RedirectLoop));
        assert!(!history.worst_page().unwrap().is_expiring());
        assert_eq!(run(&mut history.clone(), 1, &[redirect(0, 1), visit(1, Served)]), None);
        run(&mut history, FAILING_ROUNDS - 1, &[]);
        assert!(history.worst_page().unwrap().is_expiring());
        assert_eq!(run(&mut history, 1, &[]), None);
    }
}
