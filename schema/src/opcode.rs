//! The requests: their numbers, the permission that each needs, and where each is served.
//!
//! Servers and clients share this complete table.

/// The permission that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// None, even before authentication.
    Open,
    /// To send to the topic.
    Publish,
    /// To read the topic as the group.
    Subscribe,
    /// To create a topic, group or user.
    Create,
    /// To change a topic, group or user.
    Update,
    /// To delete a topic, group or user.
    Delete,
    /// To describe a topic, group or user.
    Get,
    /// To list topics, groups or users.
    List,
    /// To act as a server of the cluster.
    Peer,
}

/// Where a request is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestTarget {
    /// On the executor of the connection, whatever the shard.
    Connection,
    /// On the shard in the frame header.
    Shard,
    /// On the broker's home shard, whatever the frame header says.
    Home,
    /// On a name server.
    NameServer,
}

macro_rules! opcodes {
    ($($(#[$doc:meta])* $name:ident = $code:literal, $permission:ident, $place:ident;)*) => {
        /// Kind of a request and of its response.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[repr(u16)]
        // Not `non_exhaustive`: access control has a `match` that must name every opcode.
        pub enum Opcode { $($(#[$doc])* $name = $code,)* }

        impl Opcode {
            /// Every opcode, in the order of their numbers.
            pub const ALL: &'static [Opcode] = &[$(Opcode::$name,)*];

            /// Returns the opcode with this number.
            pub fn from_code(code: u16) -> Option<Opcode> {
                match code { $($code => Some(Opcode::$name),)* _ => None }
            }

            /// Returns the name as in the documentation.
            pub fn name(self) -> &'static str {
                match self { $(Opcode::$name => stringify!($name),)* }
            }

            /// Returns the permission that the request needs.
            pub fn permission(self) -> Permission {
                match self { $(Opcode::$name => Permission::$permission,)* }
            }

            /// Returns where the request is served.
            pub fn place(self) -> RequestTarget {
                match self { $(Opcode::$name => RequestTarget::$place,)* }
            }
        }
    };
}

opcodes! {
    // connection.fbs
    /// `Hello` → `HelloAnswer`.
    Hello = 1, Open, Connection;
    /// `Ping` → `PingAnswer`.
    Ping = 2, Open, Connection;
    /// `Authenticate` → `AuthenticateAnswer`: authenticates the client, in two steps.
    Authenticate = 3, Open, Connection;
    /// `ActFor` → empty: a server of the cluster assigns a number to a user on whose behalf it
    /// sends requests.
    ActFor = 4, Peer, Connection;
    // access.fbs
    /// `SealSecret` → `SealSecretAnswer`: encrypts the secret of an access key. Only for administrators.
    SealSecret = 5, Update, Connection;
    // client.fbs
    /// `RegisterClients` → empty: registers the clients behind a connection.
    RegisterClients = 6, Get, Home;
    /// `ListClients` → `ListClientsAnswer`: lists connections, clients and members of groups.
    ListClients = 7, List, Shard;
    // access.fbs
    /// `ListUsers` → `ListUsersAnswer`. Only for administrators, except with `own`.
    ListUsers = 8, List, Home;
    /// `FindAccessKey` → `FindAccessKeyAnswer`: the user with an access key, for servers.
    FindAccessKey = 9, Peer, Home;
    // produce.fbs
    /// `Produce` + run → `ProduceAnswer`.
    Produce = 10, Publish, Shard;
    /// `EndTransaction` → `EndTransactionAnswer`: commits or rolls back a transaction.
    EndTransaction = 11, Publish, Shard;
    /// `CheckBack` → `CheckBackAnswer` + run: long-polls for check-backs of unresolved
    /// transactions.
    CheckBack = 12, Publish, Home;
    /// `Recall` → empty: recalls a delayed message.
    Recall = 13, Publish, Shard;
    /// `ListTransactions` → `ListTransactionsAnswer`: lists open transactions.
    ListTransactions = 16, Get, Shard;
    // consume.fbs
    /// `ShareGroup` → `ShareGroupAnswer`: consumers of a gateway share a group's queues with its
    /// members. Shard: `placement::shard_of_group`.
    ShareGroup = 19, Peer, Shard;
    /// `Fetch` → `FetchAnswer` + run.
    Fetch = 20, Subscribe, Shard;
    /// `CommitOffsets` → `CommitOffsetsAnswer`.
    CommitOffsets = 21, Subscribe, Shard;
    /// `QueryOffsets` → `QueryOffsetsAnswer`.
    QueryOffsets = 22, Get, Shard;
    /// `SearchOffsets` → `SearchOffsetsAnswer`.
    SearchOffsets = 23, Get, Shard;
    /// `ResetOffsets` → `CommitOffsetsAnswer`.
    ResetOffsets = 24, Update, Shard;
    /// `GroupHeartbeat` → `GroupHeartbeatAnswer`. Shard: `placement::shard_of_group`.
    GroupHeartbeat = 25, Subscribe, Shard;
    /// `GroupLeave` → empty.
    GroupLeave = 26, Subscribe, Shard;
    // pop.fbs
    /// `Pop` → `PopAnswer` + run: receives messages that are acknowledged one by one.
    Pop = 27, Subscribe, Shard;
    /// `Ack` → `AckAnswer`: acknowledges popped messages.
    Ack = 28, Subscribe, Shard;
    /// `ChangeInvisible` → `ChangeInvisibleAnswer`: extends or shortens a popped message's
    /// invisible time.
    ChangeInvisible = 29, Subscribe, Shard;
    /// `RetryLater` + run → `RetryLaterAnswer`: sends a message back for a later attempt.
    RetryLater = 30, Subscribe, Shard;
    /// `GetMessage` → `GetMessageAnswer` + run: finds a message by its unique or stored id.
    GetMessage = 31, Subscribe, Shard;
    /// `FindMessages` → `FindMessagesAnswer` + run: finds messages by key.
    FindMessages = 32, Subscribe, Shard;
    /// `QueryLag` → `QueryLagAnswer`: a group's lag and its messages in flight.
    QueryLag = 33, Get, Shard;
    /// `CountMessages` → `CountMessagesAnswer`: counts the messages that match a filter.
    CountMessages = 34, Subscribe, Shard;
    /// `BeginGroup` → `BeginGroupAnswer`: sets where a group starts in topics. Shard:
    /// `placement::shard_of_group`.
    BeginGroup = 35, Subscribe, Shard;
    // reply.fbs
    /// `AwaitReplies` → `AwaitRepliesAnswer` + run: waits for replies to requests.
    AwaitReplies = 36, Publish, Shard;
    /// `Reply` + run → empty: replies to a request message.
    Reply = 37, Subscribe, Shard;
    // admin.fbs
    /// `ListProgress` → `ListProgressAnswer`: the progress of groups in the queues of the shard.
    ListProgress = 38, List, Shard;
    /// `ListStored` → `ListStoredAnswer`: what each topic stores on the shard.
    ListStored = 39, List, Shard;
    /// `CreateTopic` → `TopicAnswer`.
    CreateTopic = 40, Create, Home;
    /// `AlterTopic` → `TopicAnswer`.
    AlterTopic = 41, Update, Home;
    /// `DeleteTopic` → empty.
    DeleteTopic = 42, Delete, Home;
    /// `DescribeTopic` → `TopicAnswer`.
    DescribeTopic = 43, Get, Home;
    /// `ListTopics` → `ListTopicsAnswer`.
    ListTopics = 44, List, Home;
    /// `QueryQueues` → `QueryQueuesAnswer`.
    QueryQueues = 45, Get, Shard;
    /// `CreateGroup` → `GroupAnswer`.
    CreateGroup = 46, Create, Home;
    /// `DeleteGroup` → empty.
    DeleteGroup = 47, Delete, Home;
    /// `ListGroups` → `ListGroupsAnswer`.
    ListGroups = 48, List, Home;
    /// `DescribeGroup` → `DescribeGroupAnswer`. Shard: `placement::shard_of_group`.
    DescribeGroup = 49, Get, Shard;
    /// `QueryShard` → `QueryShardAnswer`.
    QueryShard = 50, Get, Shard;
    /// `ChangeConfig` → `ChangeConfigAnswer`: changes settings of the running broker.
    ChangeConfig = 51, Update, Connection;
    // access.fbs
    /// `ChangeAccess` → empty: creates, changes or deletes a user. Only for administrators, except
    /// with `own_keys`.
    ChangeAccess = 52, Update, Home;
    // timer.fbs
    /// `ListTimers` → `ListTimersAnswer`.
    ListTimers = 53, Get, Shard;
    // admin.fbs
    /// `AlterGroup` → `GroupAnswer`.
    AlterGroup = 54, Update, Home;
    /// `QueryDefinitions` → `Definitions`: a broker asks another for its topics and groups.
    QueryDefinitions = 55, Peer, Home;
    /// `Definitions` → `TakeDefinitionsAnswer`: the broker takes over newer topics and groups.
    TakeDefinitions = 56, Peer, Home;
    /// `DrainBroker` → empty.
    DrainBroker = 57, Update, Home;
    /// `ChangeRole` → empty: the broker becomes the master of its replica set, or a slave.
    ChangeRole = 58, Update, Connection;
    /// `QueryBroker` → `QueryBrokerAnswer`: version, clock, settings and metrics.
    QueryBroker = 59, Get, Connection;
    // route.fbs
    /// `RegisterBroker` → `BrokerAnswer`.
    RegisterBroker = 60, Peer, NameServer;
    /// `BrokerHeartbeat` → `BrokerAnswer`.
    BrokerHeartbeat = 61, Peer, NameServer;
    /// `BrokerChanges` → `BrokerAnswer`.
    BrokerChanges = 62, Peer, NameServer;
    /// `UnregisterBroker` → empty.
    UnregisterBroker = 63, Peer, NameServer;
    /// `QueryRoute` → `RouteAnswer`.
    QueryRoute = 64, Get, NameServer;
    /// One-way from a name server to a subscriber: `RouteAnswer`.
    RouteChanged = 65, Peer, NameServer;
    /// `QueryCluster` → `QueryClusterAnswer`.
    QueryCluster = 66, List, NameServer;
    /// `QueryTopics` → `QueryTopicsAnswer`.
    QueryTopics = 67, List, NameServer;
    // controller.fbs
    /// `PeerMessage` → `PeerMessage`: votes and log entries of the controller's Raft group.
    Controller = 68, Peer, NameServer;
    // route.fbs
    /// `ForgetBroker` → empty.
    ForgetBroker = 69, Delete, NameServer;
    // access.fbs
    /// `ShareUsers` → `Definitions`: a broker sends a name server its users, and gets newer ones.
    ShareUsers = 70, Peer, NameServer;
    // route.fbs
    /// `RegisterGateway` → empty: the name server passes RocketMQ clients on to this gateway.
    RegisterGateway = 71, Peer, NameServer;
    // consume.fbs
    /// `LockQueues` → `LockQueuesAnswer`: locks queues for an orderly consumer of a gateway. Shard:
    /// `placement::shard_of_group`.
    LockQueues = 73, Subscribe, Shard;
    // retry.fbs
    /// `RetryLetter` + run → `RetryLetterAnswer`: redelivers a dead letter to its group.
    RetryLetter = 74, Update, Shard;
    /// `DiscardLetters` → `RemovedAnswer`: marks dead letters as handled.
    DiscardLetters = 75, Update, Shard;
    /// `ListHandled` → `ListHandledAnswer`: which dead letters were retried or discarded.
    ListHandled = 76, Get, Shard;
    /// `PurgeQueue` → `RemovedAnswer`: removes the first messages of a queue.
    PurgeQueue = 77, Delete, Shard;
    // function.fbs
    /// `ChangeFunction` → empty: deploys or deletes a filter function. Only for administrators.
    ChangeFunction = 78, Update, Home;
    /// `ListFunctions` → `ListFunctionsAnswer`: the functions, with the shard's counters.
    ListFunctions = 79, List, Shard;
    // replicate.fbs
    /// `ReplicateFetch` → `ReplicateFetchAnswer` + write units: a slave replicates its master's
    /// log.
    ReplicateFetch = 80, Peer, Shard;
    /// `ReplicateEpochs` → `ReplicateEpochsAnswer`: the position from which a slave must
    /// replicate.
    ReplicateEpochs = 81, Peer, Shard;
    /// `ReplicateRead` → `ReplicateReadAnswer` + write units: reads a range of the log.
    ReplicateRead = 82, Peer, Shard;

    // moves.fbs
    /// `BeginMoves` → `TopicAnswer`: moves queues of a topic to other brokers.
    BeginMoves = 83, Update, Home;
    /// `CancelMoves` → `TopicAnswer`.
    CancelMoves = 84, Update, Home;
    /// `ListMoves` → `ListMovesAnswer`.
    ListMoves = 85, Get, Home;
    /// `StepMove` → `TopicAnswer`.
    StepMove = 86, Peer, Home;
    /// `ReportMove` → empty.
    ReportMove = 87, Peer, Home;
    /// `AcceptMove` → `AcceptMoveAnswer`.
    AcceptMove = 88, Peer, Home;
    /// `InspectMove` → `InspectMoveAnswer`.
    InspectMove = 89, Peer, Shard;
    /// `ExportState` → `ExportStateAnswer`.
    ExportState = 90, Peer, Shard;
    /// `ExportTimers` → `ListTimersAnswer` + run.
    ExportTimers = 91, Peer, Shard;
    /// `ImportRun` + run → `ImportRunAnswer`.
    ImportRun = 92, Peer, Shard;
    /// `RestoreQueues` → `RestoreQueuesAnswer`. Only for administrators.
    RestoreQueues = 93, Update, Home;
    /// `ImportRun` + run → `ImportRunAnswer`: an import of a restore. Only for administrators.
    RestoreRun = 94, Update, Shard;
    /// `QueryTrashed` → `QueryTrashedAnswer`. Only for administrators.
    QueryTrashed = 95, Get, Shard;
    // controller.fbs
    /// `RegisterReplica` → `SetEntry`: a broker joins its replica set.
    RegisterReplica = 96, Peer, NameServer;
    /// `ReportReplica` → empty: a replica's heartbeat.
    ReportReplica = 97, Peer, NameServer;
    /// `ChangeInSync` → `SetEntry`: a master adds a replica to the in-sync set, or removes it.
    ChangeInSync = 98, Peer, NameServer;
    /// `StepDown` → `SetEntry`: a master asks to be replaced.
    StepDown = 99, Peer, NameServer;
    /// `WatchSet` → `SetEntry`: waits for a change, such as an election.
    WatchSet = 100, Peer, NameServer;
    /// `PromiseEpoch` → `SetEntry`: a replica gives its promise in an election.
    PromiseEpoch = 101, Peer, NameServer;
    /// `FailOver` → `SetEntry`: an operator requests a failover.
    FailOver = 102, Update, NameServer;
    /// `QueryController` → `QueryControllerAnswer`.
    QueryController = 103, List, NameServer;
    /// `ForgetReplica` → `SetEntry`: removes an offline replica permanently.
    ForgetReplica = 104, Delete, NameServer;
    // retry.fbs
    /// `ListTrash` → `ListTrashAnswer`: what moves and other brokers' deletions have removed.
    ListTrash = 114, List, Shard;
    /// `EmptyTrash` → `RemovedAnswer`: frees the trash of a topic or group.
    EmptyTrash = 115, Delete, Shard;
    // admin.fbs
    /// `FinalizeFormat` → empty: rules out a downgrade to the previous release.
    FinalizeFormat = 118, Update, Home;
    /// `PeerName` → `ForgetPeerAnswer`: the broker no longer waits for this peer.
    ForgetPeer = 119, Delete, Connection;
    /// `PeerName` → empty: a broker introduces itself to another.
    AddPeer = 120, Peer, Connection;
    // moves.fbs
    /// `QueryProfile` → `QueryProfileAnswer`: how a shard stores some topics.
    QueryProfile = 121, Get, Shard;
    /// `GrowTopic` → `TopicAnswer`: adds queues to a fixed topic.
    GrowTopic = 122, Update, Home;
    // admin.fbs
    /// `DeleteOffsets` → empty.
    DeleteOffsets = 125, Delete, Home;
    // controller.fbs
    /// `ForgetReplica` → `ForgetPeerAnswer`: a master no longer expects this replica to return.
    ForgetSlave = 127, Delete, Shard;
}

impl Opcode {
    /// Returns the number on the wire.
    pub fn code(self) -> u16 {
        self as u16
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_unique_and_round_trip() {
        for pair in Opcode::ALL.windows(2) {
            assert!(pair[0].code() < pair[1].code());
        }
        for opcode in Opcode::ALL {
            assert_eq!(Opcode::from_code(opcode.code()), Some(*opcode));
        }
        assert_eq!(Opcode::from_code(0), None);
    }
}
