//! Users and ACLs of `mqadmin`, as users, access keys and ACL rules of the cluster.
//!
//! RocketMQ's clients sign with a user's name and password. So a user gets an access key with both.
//!
//! Invariant: only an administrator that has signed its request changes or sees anything. Without
//! `access` the gateway would act with its own rights, for anybody.

use super::super::{HandlerResult, RemotingCall, RemotingError, RemotingResponse};
use crate::codec::codes::{request as code, response};
use ringmq::ErrorKind;
use ringmq::access::{AccessKey, Action, Rule, User, UserSpec};
use serde::Deserialize;
use serde_json::{Value, json};

/// RocketMQ's names of the actions.
const ACTIONS: [(&str, Action); 7] = [
    ("Pub", Action::Publish),
    ("Sub", Action::Subscribe),
    ("Create", Action::Create),
    ("Update", Action::Alter),
    ("Delete", Action::Delete),
    ("Get", Action::Get),
    ("List", Action::List),
];

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct UserRequest {
    password: Option<String>,
    user_type: Option<String>,
    user_status: Option<String>,
}

#[derive(Deserialize)]
struct AclRequest {
    policies: Vec<AclPolicy>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AclPolicy {
    policy_type: Option<String>,
    entries: Vec<AclPolicyEntry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AclPolicyEntry {
    resource: String,
    actions: Vec<String>,
    source_ips: Option<Vec<String>>,
    decision: String,
}

pub(super) async fn dispatch(call: &RemotingCall) -> HandlerResult {
    if !call.rocketmq.config.access {
        let text = "the gateway has `access = off`, so it cannot tell an administrator: use `ringmq user` and `ringmq acl`";
        return Err(RemotingError::new(response::REQUEST_CODE_NOT_SUPPORTED, text));
    }
    let fields = &call.header.fields;
    let admin = &call.user_client().admin;
    let users = admin.users("").await?;
    let filter = |name| fields.get(name).unwrap_or_default();
    let name = match call.header.code {
        code::LIST_USERS => {
            let listed = users.iter().filter(|user| user.name.contains(filter("filter")));
            return Ok(listed.map(user_info).collect::<Value>().into());
        }
        code::LIST_ACLS => {
            let listed =
                users.iter().filter(|user| subject(user).contains(filter("subjectFilter")));
            let acls = listed.filter_map(|user| acl_info(user, filter("resourceFilter")));
            return Ok(acls.collect::<Value>().into());
        }
        code::CREATE_USER..=code::GET_USER => fields.required("username")?,
        _ => fields
            .required("subject")?
            .strip_prefix("User:")
            .ok_or_else(|| RemotingError::invalid("a subject is User:NAME"))?,
    };
    match (call.header.code, users.into_iter().find(|user| user.name == name)) {
        (code::CREATE_USER, known) => create(call, name, known).await?,
        (code::GET_USER, Some(user)) => return Ok(user_info(&user).into()),
        (code::GET_ACL, Some(user)) => {
            return Ok(acl_info(&user, "").map(RemotingResponse::from).unwrap_or_default());
        }
        (code::GET_USER | code::DELETE_USER, None) => {}
        (_, None) => {
            return Err(RemotingError::new(
                response::SYSTEM_ERROR,
                format!("there is no user {name}"),
            ));
        }
        (code::DELETE_USER, _) => admin.delete_user(name).await?,
        (code::UPDATE_USER, Some(user)) => update(call, user).await?,
        (code::DELETE_ACL, Some(user)) => {
            check_policy(fields.get("policyType"))?;
            let only = fields.get("resource").filter(|resource| !resource.is_empty());
            let gone = only.map(|only| rules_for_resource(Rule::allow([]), only)).transpose()?;
            let is_gone =
                |rule: &Rule| gone.as_ref().is_none_or(|gone| has_resource_of(gone, rule));
            admin.update_user(without_rules(user, is_gone)).await?;
        }
        (_, Some(user)) => {
            let new = to_acl_rules(call.json_body()?)?;
            // As in RocketMQ, an entry replaces the one for its resource.
            let spec = without_rules(user, |rule| has_resource_of(&new, rule));
            admin.update_user(new.into_iter().fold(spec, UserSpec::rule)).await?;
        }
    }
    Ok(RemotingResponse::default())
}

fn without_rules(user: User, is_removed: impl Fn(&Rule) -> bool) -> UserSpec {
    user.rules.into_iter().filter(is_removed).fold(UserSpec::new(user.name), UserSpec::without_rule)
}

impl UserRequest {
    /// Whether the user is to be an administrator, if the request has a user type.
    fn is_administrator(&self) -> Result<Option<bool>, RemotingError> {
        if self.user_status.as_ref().is_some_and(|status| !status.eq_ignore_ascii_case("enable")) {
            return Err(RemotingError::invalid(
                "a user cannot be disabled: delete it, or its access key",
            ));
        }
        match self.user_type.as_deref().map(str::to_lowercase).as_deref() {
            None => Ok(None),
            Some(kind @ ("super" | "normal")) => Ok(Some(kind == "super")),
            Some(_) => Err(RemotingError::invalid("the type of a user is Super or Normal")),
        }
    }
}

async fn create(call: &RemotingCall, name: &str, known: Option<User>) -> Result<(), RemotingError> {
    let info = call.json_body::<UserRequest>()?;
    let admin = &call.user_client().admin;
    let is_administrator = info.is_administrator()?.unwrap_or(false);
    let password =
        info.password.ok_or_else(|| RemotingError::invalid("a user needs a password"))?;
    if let Some(user) = known {
        // The tool asks each broker in turn.
        let is_same = user.is_administrator == is_administrator
            && user.access_keys.iter().any(|key| key == name)
            && call.rocketmq.admin.has_password(name, &password).await?;
        let exists =
            || RemotingError::new(response::SYSTEM_ERROR, format!("the user {name} exists"));
        return is_same.then_some(()).ok_or_else(exists);
    }
    admin
        .create_user(UserSpec::new(name).password(&password).administrator(is_administrator))
        .await?;
    if let Err(error) = admin.create_access_key(name, &AccessKey::new(name, password)).await {
        // Rolls back, so that the command can be repeated.
        admin.delete_user(name).await?;
        return Err(error.into());
    }
    Ok(())
}

async fn update(call: &RemotingCall, user: User) -> Result<(), RemotingError> {
    let info = call.json_body::<UserRequest>()?;
    let admin = &call.user_client().admin;
    let name = user.name;
    let spec =
        info.is_administrator()?.into_iter().fold(UserSpec::new(&name), UserSpec::administrator);
    let Some(password) = info.password else { return Ok(admin.update_user(spec).await?) };
    admin.update_user(spec.password(&password)).await?;
    match admin.delete_access_key(&name, &name).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        deleted => deleted?,
    }
    Ok(admin.create_access_key(&name, &AccessKey::new(&name, password)).await?)
}

fn check_policy(kind: Option<&str>) -> Result<(), RemotingError> {
    let is_custom = kind.is_none_or(|kind| kind.is_empty() || kind.eq_ignore_ascii_case("custom"));
    is_custom
        .then_some(())
        .ok_or_else(|| RemotingError::invalid("the only type of a policy is Custom"))
}

fn to_acl_rules(acl: AclRequest) -> Result<Vec<Rule>, RemotingError> {
    let mut rules = Vec::new();
    for policy in acl.policies {
        check_policy(policy.policy_type.as_deref())?;
        for entry in policy.entries {
            let mut actions = Vec::new();
            for name in &entry.actions {
                let is_named = |(own, _): &(&str, _)| {
                    [*own, "All"].iter().any(|it| it.eq_ignore_ascii_case(name))
                };
                let count = actions.len();
                actions.extend(ACTIONS.into_iter().filter(is_named).map(|(_, action)| action));
                if actions.len() == count {
                    return Err(RemotingError::invalid(format!(
                        "{name:?} is no action, such as Pub, Sub or All"
                    )));
                }
            }
            let rule = match entry.decision.to_lowercase().as_str() {
                "allow" => Rule::allow(actions),
                "deny" => Rule::deny(actions),
                _ => return Err(RemotingError::invalid("a decision is Allow or Deny")),
            };
            let rule = entry
                .source_ips
                .iter()
                .flatten()
                .try_fold(rule, |rule, ip| rule.from_network(ip))?;
            rules.extend(rules_for_resource(rule, &entry.resource)?);
        }
    }
    Ok(rules)
}

/// Applies a rule to a RocketMQ resource name. `*` gives a rule each for topics, groups and the
/// cluster.
fn rules_for_resource(rule: Rule, resource: &str) -> Result<Vec<Rule>, RemotingError> {
    let (kind, pattern) = resource.split_once(':').unwrap_or((resource, ""));
    Ok(match (kind.to_lowercase().as_str(), pattern) {
        ("*", "") => vec![rule.clone().topics("*"), rule.clone().groups("*"), rule],
        ("cluster", _) => vec![rule],
        ("topic", _) => vec![rule.topics(pattern)],
        ("group", _) => vec![rule.groups(pattern)],
        ("mqtttopic", _) => vec![rule.mqtt_topics(pattern)],
        _ => {
            return Err(RemotingError::invalid(format!(
                "{resource:?} is no resource: use Topic:NAME, Group:NAME, Cluster:NAME or *"
            )));
        }
    })
}

fn has_resource_of(rules: &[Rule], rule: &Rule) -> bool {
    rules.iter().any(|other| resource_name(other) == resource_name(rule))
}

fn resource_name(rule: &Rule) -> String {
    match rule.resource() {
        "topic" => format!("Topic:{}", rule.pattern()),
        "group" => format!("Group:{}", rule.pattern()),
        "mqtt-topic" => format!("MqttTopic:{}", rule.pattern()),
        _ => "Cluster:*".to_owned(),
    }
}

fn subject(user: &User) -> String {
    format!("User:{}", user.name)
}

/// A user as `mqadmin` shows it, without the password, which nobody can read.
fn user_info(user: &User) -> Value {
    let kind = if user.is_administrator { "Super" } else { "Normal" };
    json!({ "username": user.name, "userType": kind, "userStatus": "enable" })
}

/// The rules of a user whose resources contain `filter`, if it has any.
fn acl_info(user: &User, filter: &str) -> Option<Value> {
    let entry = |rule: &Rule| {
        let named = ACTIONS.iter().filter(|(_, action)| rule.actions().any(|own| own == *action));
        let actions: Vec<&str> = named.map(|(name, _)| *name).collect();
        let decision = if rule.denies() { "Deny" } else { "Allow" };
        json!({ "resource": resource_name(rule), "actions": actions, "sourceIps": rule.networks(), "decision": decision })
    };
    let entries: Vec<Value> =
        user.rules.iter().filter(|rule| resource_name(rule).contains(filter)).map(entry).collect();
    let has_entries = !entries.is_empty();
    has_entries.then(|| json!({ "subject": subject(user), "policies": [{ "policyType": "Custom", "entries": entries }] }))
}
