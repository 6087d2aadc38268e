//! Whose answer a joined machine or an operator believes, when the sites disagree.
//!
//! A revoked site can make itself a cluster of one, and then claims a quorum. So no single site's word changes the
//! *layout*, which is the list of sites and the network's addresses: the machine asks all sites that it knows, and each has
//! one vote. The rest of an answer, such as certificates, comes from the one site that wins.

use std::time::Duration;

use dmux_controller::machines::{Answer, Caller, Grants, JOIN_PORT, Machine, Refused, Request, Site};
use dmux_controller::model::Fingerprint;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

/// Asks one site. It must prove its own key, so that it cannot vote for another site.
pub async fn ask_site(
    caller: &Caller,
    known: &Answer,
    site: &Site,
    request: &Request,
    within: Duration,
) -> Result<Answer, Refused> {
    match timeout(within, caller.ask(&site.host, &[site.issuer].into(), request)).await {
        Ok(answer) => Ok(with_own_identity(known, answer?)),
        Err(_) => Err(Refused::Unreachable(format!("{}:{JOIN_PORT}: no answer", site.host))),
    }
}

/// Only a `dmux join` on this machine adds to what the machine is. Otherwise a stolen gateway could make a laptop a
/// member, a router or a site, and so open the laptop's ports and its network. An answer can only take groups away, as
/// after `dmux machine withdraw`.
fn with_own_identity(known: &Answer, mut answer: Answer) -> Answer {
    let mut own = known.network.own.clone();
    let remaining = without_withdrawn_groups(&own, &answer.network.own);
    if answer.has_quorum && remaining != own.grants {
        if answer.applied >= known.applied {
            own.grants = remaining;
        } else {
            // The site may not have applied this machine's last join. If its log index became the known one, its next
            // answer would count as a withdrawal.
            answer.applied = known.applied;
        }
    }

    // A machine acts as a site if the list of sites has its number.
    if own.gateway().is_none() {
        answer.network.sites.retain(|site| site.machine.number != own.number);
    }
    answer.network.own = own;
    answer
}

/// The grants of this machine, without the groups that a site no longer lists for it.
fn without_withdrawn_groups(own: &Machine, listed: &Machine) -> Grants {
    let mut remaining = own.grants.clone();
    remaining.retain(|grant| grant.group().is_none() || listed.grants.contains(grant));

    // The cluster never withdraws a machine's last grant.
    let is_credible = listed.public_key == own.public_key && !remaining.is_empty();
    if is_credible { remaining } else { own.grants.clone() }
}

/// Whether an answer can be taken without asking other sites.
pub fn confirms(known: &Answer, answer: &Answer) -> bool {
    answer.has_quorum && have_same_layout(known, answer)
}

/// Asks the sites of the `known` answer at once, and returns the answer to believe. A site passes in what its `own`
/// controller has said.
pub async fn ask_all(
    caller: &Caller,
    known: &Answer,
    request: &Request,
    mut own: Option<Result<Answer, Refused>>,
    within: Duration,
) -> Result<Answer, Refused> {
    let mut ballot = Ballot::new(known);
    let mut asked = FuturesUnordered::new();
    for site in &known.network.sites {
        if site.machine.number != known.network.own.number {
            asked.push(async move { (site.issuer, ask_site(caller, known, site, request, within).await) });
        } else if let Some(result) = own.take() {
            ballot.add(site.issuer, result);
        }
    }

    while !ballot.is_decided()
        && let Some((site, result)) = asked.next().await
    {
        ballot.add(site, result);
    }
    ballot.result()
}

fn have_same_layout(one: &Answer, other: &Answer) -> bool {
    have_same_sites(one, other) && have_same_addresses(one, other)
}

/// Compares the addresses that a machine routes into its tunnels.
fn have_same_addresses(one: &Answer, other: &Answer) -> bool {
    let ours = &one.network;
    let theirs = &other.network;
    ours.prefix == theirs.prefix && ours.service == theirs.service && ours.registration == theirs.registration
}

fn have_same_sites(one: &Answer, other: &Answer) -> bool {
    let ours = &one.network.sites;
    let theirs = &other.network.sites;
    ours.len() == theirs.len() && ours.iter().zip(theirs).all(|(ours, theirs)| is_same_site(ours, theirs))
}

/// Compares the keys and addresses of two sites.
fn is_same_site(one: &Site, other: &Site) -> bool {
    let is_same_machine =
        one.machine.public_key == other.machine.public_key && one.machine.number == other.machine.number;
    is_same_machine && one.issuer == other.issuer && one.host == other.host && one.gateway == other.gateway
}

/// The answer of the site with this issuer.
struct Vote {
    site: Fingerprint,
    answer: Answer,
}

impl Vote {
    fn lists(&self, issuer: Fingerprint) -> bool {
        self.answer.network.sites.iter().any(|site| site.issuer == issuer)
    }
}

/// The credibility of an answer. Earlier fields count more.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The sites that vouch for the same layout.
    supporters: usize,
    /// No other site has dropped the sender from its list.
    is_undisputed: bool,
    /// The known sites that it still lists. A revoked site would want to drop all others.
    kept_sites: usize,
    has_quorum: bool,
    /// It changes none of the network's addresses. This counts before the log index, which the sender only claims.
    keeps_addresses: bool,
    applied: u64,
}

/// The answers to one question. Pure.
struct Ballot<'a> {
    known: &'a Answer,
    votes: Vec<Vote>,
    /// The most informative one.
    refusal: Option<Refused>,
    /// The sites that say that this machine is revoked or removed.
    final_refusals: usize,
}

impl<'a> Ballot<'a> {
    fn new(known: &'a Answer) -> Self {
        Self { known, votes: Vec::new(), refusal: None, final_refusals: 0 }
    }

    fn add(&mut self, site: Fingerprint, result: Result<Answer, Refused>) {
        match result {
            // A site that is behind may lack another site only because it has not heard of it.
            Ok(answer) if !answer.has_quorum && answer.applied < self.known.applied => {}
            Ok(answer) => self.votes.push(Vote { site, answer }),
            Err(refusal) => {
                if matches!(refusal, Refused::Final(_)) {
                    self.final_refusals += 1;
                }
                self.refusal = self.refusal.take().max(Some(refusal));
            }
        }
    }

    /// Whether most of the known sites agree.
    fn is_decided(&self) -> bool {
        self.votes.iter().any(|vote| 2 * self.rank(vote).supporters > self.known.network.sites.len())
    }

    fn kept_sites(&self, vote: &Vote) -> usize {
        self.known.network.sites.iter().filter(|site| vote.lists(site.issuer)).count()
    }

    /// Whether an answer counts as support. A site without a quorum may have missed a revocation, so its full list of
    /// sites proves nothing. If it has dropped a site, it has seen a revocation that a quorum committed.
    fn vouches(&self, vote: &Vote) -> bool {
        vote.answer.has_quorum || self.kept_sites(vote) < self.known.network.sites.len()
    }

    fn rank(&self, vote: &Vote) -> Rank {
        let agreeing = self.votes.iter().filter(|other| have_same_layout(&other.answer, &vote.answer));
        Rank {
            supporters: agreeing.filter(|other| self.vouches(other)).count(),
            is_undisputed: self.votes.iter().all(|other| other.lists(vote.site)),
            kept_sites: self.kept_sites(vote),
            has_quorum: vote.answer.has_quorum,
            keeps_addresses: have_same_addresses(self.known, &vote.answer),
            applied: vote.answer.applied,
        }
    }

    fn result(self) -> Result<Answer, Refused> {
        // The controller of a removed gateway never hears of the removal, and goes on answering its own agent.
        if let Some(refusal) = &self.refusal
            && 2 * self.final_refusals > self.known.network.sites.len()
        {
            return Err(refusal.clone());
        }

        let Some(best) = self.votes.iter().max_by_key(|vote| self.rank(vote)) else {
            return Err(self.refusal.unwrap_or(Refused::Unavailable("no gateway has a quorum".to_owned())));
        };
        if self.votes.iter().any(|other| self.is_deadlock(best, other)) {
            return Err(Refused::Unavailable(
                "two gateways have removed each other; stop the one that has left the network".to_owned(),
            ));
        }
        Ok(best.answer.clone())
    }

    /// Whether two sites drop each other, and only their own claims about quorum and log could decide.
    fn is_deadlock(&self, one: &Vote, other: &Vote) -> bool {
        let drop_each_other = !one.lists(other.site) && !other.lists(one.site);
        let have_equal_support = self.rank(one).supporters == self.rank(other).supporters;
        drop_each_other && have_equal_support && self.kept_sites(one) == self.kept_sites(other)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use dmux_controller::machines::{Issue, Network};

    use super::*;
    use crate::machine_folder::MachineFolder;

    const BERLIN: u8 = 1;
    const PARIS: u8 = 2;
    const OSLO: u8 = 3;
    const ALL: [u8; 3] = [BERLIN, PARIS, OSLO];
    /// The log index of the known answer.
    const KNOWN: u64 = 100;

    fn issuer(site: u8) -> Fingerprint {
        Fingerprint([site; 32])
    }

    fn machine(number: u8) -> Machine {
        Machine { name: number.to_string(), number: number.into(), public_key: [number; 32], grants: Grants::new() }
    }

    fn site(number: u8) -> Site {
        Site {
            machine: machine(number),
            host: format!("203.0.113.{number}"),
            issuer: issuer(number),
            gateway: Ipv4Addr::new(198, 19, 128, number),
            has_one_address: true,
            is_drained: false,
        }
    }

    fn answer(sites: &[u8], applied: u64) -> Answer {
        let network = Network {
            own: machine(9),
            prefix: "198.51.100.0/24".parse().unwrap(),
            ipv6_prefix: None,
            service: Ipv4Addr::UNSPECIFIED,
            registration: Ipv4Addr::UNSPECIFIED,
            certificate_lifetime_s: 60,
            sites: sites.iter().copied().map(site).collect(),
            last_ports: Vec::new(),
            public_groups: Vec::new(),
            machines: Vec::new(),
        };
        let issue = Issue { issuer: issuer(BERLIN), renew_at: 0, grants: Grants::new(), host: String::new() };
        Answer { network, issue, files: Vec::new(), applied, has_quorum: true }
    }

    fn without_quorum(sites: &[u8], applied: u64) -> Answer {
        Answer { has_quorum: false, ..answer(sites, applied) }
    }

    /// The answer that a machine with all three sites believes, whichever answer arrives first.
    fn believed(votes: &[(u8, &Answer)]) -> Answer {
        let known = answer(&ALL, KNOWN);
        let mut results = Vec::new();
        for first in 0..votes.len() {
            let mut ballot = Ballot::new(&known);
            for &(site, answer) in votes[first..].iter().chain(&votes[..first]) {
                if !ballot.is_decided() {
                    ballot.add(issuer(site), Ok(answer.clone()));
                }
            }
            results.push(ballot.result().unwrap());
        }
        assert!(results.iter().all(|result| *result == results[0]));
        results.remove(0)
    }

    #[test]
    fn one_remaining_site_outweighs_a_revoked_one_that_claims_a_quorum() {
        for remaining in [answer(&[BERLIN, PARIS], KNOWN + 1), without_quorum(&[BERLIN, PARIS], KNOWN + 1)] {
            for claimed in [&ALL[..], &[OSLO], &[OSLO, 7, 8]] {
                assert_eq!(believed(&[(OSLO, &answer(claimed, u64::MAX)), (BERLIN, &remaining)]), remaining);
            }
        }
    }

    #[test]
    fn two_sites_outvote_one_that_drops_either_of_them() {
        for honest in [answer(&ALL, KNOWN), answer(&[BERLIN, PARIS], KNOWN + 1)] {
            let stolen = answer(&[PARIS, OSLO], u64::MAX);
            assert_eq!(believed(&[(OSLO, &stolen), (BERLIN, &honest), (PARIS, &honest)]), honest);
        }
    }

    #[test]
    fn a_site_that_is_behind_drops_no_newer_site() {
        let current = answer(&ALL, KNOWN);
        assert_eq!(believed(&[(BERLIN, &without_quorum(&[BERLIN, PARIS], KNOWN - 1)), (OSLO, &current)]), current);
    }

    #[test]
    fn without_any_quorum_the_newest_answer_counts() {
        let newest = without_quorum(&ALL, KNOWN + 2);
        assert_eq!(believed(&[(BERLIN, &without_quorum(&ALL, KNOWN + 1)), (OSLO, &newest)]), newest);
    }

    #[test]
    fn neither_of_two_sites_that_drop_each_other_is_believed() {
        let known = answer(&[BERLIN, OSLO], KNOWN);
        let mut ballot = Ballot::new(&known);
        ballot.add(issuer(BERLIN), Ok(answer(&[BERLIN], KNOWN + 1)));
        ballot.add(issuer(OSLO), Ok(answer(&[OSLO], u64::MAX)));
        assert!(ballot.result().unwrap_err().to_string().contains("removed each other"));
    }

    #[test]
    fn no_site_can_change_what_a_machine_is() {
        let known = answer(&ALL, KNOWN);
        let mut forged = known.clone();
        forged.network.sites.push(Site { machine: known.network.own.clone(), ..site(7) });
        forged.network.own = machine(BERLIN);
        forged.network.own.grants.insert("member 198.51.100.3:22/tcp".parse().unwrap());
        assert_eq!(with_own_identity(&known, forged), known);
    }

    const WEB: &str = "member 198.51.100.3:80/tcp";
    const MAIL: &str = "member 198.51.100.3:25/tcp";

    fn granting(grants: &[&str], applied: u64) -> Answer {
        let mut answer = answer(&ALL, applied);
        answer.network.own.grants = grants.iter().map(|grant| grant.parse().unwrap()).collect();
        answer
    }

    #[test]
    fn a_current_answer_takes_groups_away_and_changes_no_other_grant() {
        let known = granting(&[WEB, MAIL, "client"], KNOWN);
        let offered = granting(&[MAIL, "member 198.51.100.3:22/tcp", "router 41:2"], KNOWN + 1);
        assert_eq!(with_own_identity(&known, offered), granting(&[MAIL, "client"], KNOWN + 1));
    }

    #[test]
    fn a_site_without_a_quorum_takes_no_group_away() {
        let known = granting(&[WEB, MAIL], KNOWN);
        let offered = Answer { has_quorum: false, ..granting(&[MAIL], KNOWN + 1) };
        assert_eq!(with_own_identity(&known, offered).network.own, known.network.own);
    }

    #[test]
    fn a_site_that_has_not_applied_a_join_takes_no_group_away_however_often_it_answers() {
        let joined = granting(&[WEB, MAIL], KNOWN);
        let behind = granting(&[MAIL], KNOWN - 1);
        let first = with_own_identity(&joined, behind.clone());
        let second = with_own_identity(&first, behind);
        assert_eq!(second.network.own, joined.network.own);
    }

    #[test]
    fn no_site_takes_the_last_grant_away() {
        let known = granting(&[WEB], KNOWN);
        assert_eq!(with_own_identity(&known, granting(&[], KNOWN + 1)).network.own, known.network.own);
    }

    #[test]
    fn no_site_can_plant_a_ca_at_another() {
        let planted = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        let files = ["ca.crt", "operators.crt"].map(|name| (name.to_owned(), planted.to_owned()));
        let offered = Answer { files: files.to_vec(), ..answer(&ALL, KNOWN) };

        let without_files = MachineFolder("/nonexistent".into());
        for (name, text) in without_files.with_own_authorities(offered).files {
            assert_eq!(text, "", "{name}");
        }
    }

    #[test]
    fn only_a_majority_tells_a_site_that_it_is_removed() {
        let known = answer(&ALL, KNOWN);
        for refusing in [&[BERLIN][..], &[BERLIN, PARIS]] {
            let mut ballot = Ballot::new(&known);
            ballot.add(issuer(OSLO), Ok(without_quorum(&ALL, KNOWN)));
            for site in refusing {
                ballot.add(issuer(*site), Err(Refused::Final("removed".to_owned())));
            }
            assert_eq!(ballot.result().is_err(), refusing.len() == 2);
        }
    }

    #[test]
    fn the_only_survivor_is_believed() {
        let restored = answer(&[OSLO], 1);
        assert_eq!(believed(&[(OSLO, &restored)]), restored);
    }

    /// Answers that differ from the known one in one of the network's addresses, and claim the highest log index.
    fn with_other_addresses() -> [Answer; 3] {
        let other = Ipv4Addr::new(203, 0, 113, 2);
        let mut answers = [(); 3].map(|()| answer(&ALL, u64::MAX));
        answers[0].network.prefix = "203.0.113.0/24".parse().unwrap();
        answers[1].network.service = other;
        answers[2].network.registration = other;
        answers
    }

    #[test]
    fn one_site_alone_cannot_change_the_addresses() {
        let honest = answer(&ALL, KNOWN);
        for forged in with_other_addresses() {
            assert!(!confirms(&honest, &forged));
            assert_eq!(believed(&[(OSLO, &forged), (BERLIN, &honest)]), honest);
        }
    }

    #[test]
    fn a_majority_changes_the_addresses() {
        let behind = answer(&ALL, KNOWN);
        for changed in with_other_addresses() {
            assert_eq!(believed(&[(OSLO, &changed), (BERLIN, &behind), (PARIS, &changed)]), changed);
        }
    }

    #[test]
    fn one_site_alone_cannot_move_another() {
        let known = answer(&ALL, KNOWN);
        let mut moved = answer(&ALL, KNOWN + 1);
        assert!(confirms(&known, &moved));

        moved.network.sites[0].host = "192.0.2.66".to_owned();
        assert!(!confirms(&known, &moved));

        let mut with_other_switch = answer(&ALL, KNOWN + 1);
        with_other_switch.network.sites[0].gateway = Ipv4Addr::new(192, 0, 2, 66);
        assert!(!confirms(&known, &with_other_switch));
    }
}
