"""Describes moves in plain words."""

from replidict.messages import peer_messages as msg
from tests.raft.explorer.node import Event, name_of
from tests.raft.explorer.world import Move

EVENTS = {
    "join": "joins the cluster",
    "crash": "restarts",
    "wipe": "loses its disk",
    "connect": "connects to {}",
    "meet_stranger": "learns which members {} knows",
    "cut": "loses its connection to {}",
    "notice_close": "notices that its connection to {} has ended",
    "timeout": "times out",
    "heartbeat": "sends heartbeats",
    "finish_job": "finishes writing or checking a snapshot",
    "write": "is given a write",
    "read": "begins a linearizable read",
    "compact": "compacts its log",
    "add": "is asked to add {}",
    "remove": "is asked to remove {}",
    "transfer": "is asked to hand over to {}",
}

TWISTS = {
    None: "",
    "powercut": ", and loses power before a sync",
    "batch": ", and takes no step yet",
    "duplicate": ", which will arrive again",
    "drop": ", but the message is lost",
}


def describe(move: Move) -> str:
    return "; ".join(_describe_event(event) for event in move if event.kind != "wait")


def _describe_event(event: Event) -> str:
    if event.kind == "receive":
        sender, data = event.arguments
        message = msg.decode(data)
        what = f"gets {_describe_message(message)} from {sender} (term {message.term})"
    else:
        what = EVENTS[event.kind].format(*event.arguments)
    return f"{event.at} {what}{TWISTS[event.twist]}"


def _describe_message(message: msg.Message) -> str:
    match message:
        case msg.RequestVote():
            return "a request for a pre-vote" if message.pre else "a request for a vote"
        case msg.VoteReply():
            vote = "a pre-vote" if message.pre else "a vote"
            return vote if message.granted else f"the refusal of {vote}"
        case msg.TimeoutNow():
            return "the request to take over"
        case msg.AppendEntries():
            entries = ", ".join(f"entry {entry.index} of term {entry.term}" for entry in message.entries)
            return f"{entries or 'a heartbeat'} with commit index {message.commit_index}"
        case msg.AppendReply(success=True):
            return f"an acknowledgement up to index {message.match_index}"
        case msg.AppendReply():
            return f"a rejection of the entries after index {message.match_index}"
        case msg.CommitTo():
            return f"commit index {message.commit_index}"
        case msg.SnapshotChunk():
            return f"a snapshot up to index {message.last_index}"
        case msg.SnapshotReply():
            return "an answer to its snapshot"
        case msg.ConfirmLeader():
            return f"a request to confirm the leader in round {message.round}"
        case msg.LeaderConfirmed():
            return f"a confirmation of round {message.round}"
        case msg.ReadIndexRequest():
            return "a request for a read index"
        case msg.ReadIndexReply():
            return "the refusal of its read" if message.index is None else f"read index {message.index}"
        case msg.MembersAre():
            return f"the list of voters {', '.join(map(name_of, message.voters))}"
    return repr(message)
