package advice

// This file contains the advice for addresses that lead to the wrong servers. Each change needs a row in TestAdvice.

var (
	SeparateCopy = change("if one of them is a former server of this node, shut it down permanently; if it belongs to a clone, such as staging" +
		thenSee("Make a clone a separate deployment"))
	// StopFormer takes the server with the older generation, and its successor. A clone can have either generation.
	StopFormer = change("unless one of them belongs to a clone, shut down %v permanently, because %v has replaced it; " +
		"for a clone, such as staging" + thenSee("Make a clone a separate deployment"))
	// EmptyCopy takes the server that has loaded another node's data, and [SeparateCopy] or [StopFormer].
	EmptyCopy = change("if they share a data directory or volume, move any other programs' data elsewhere, " +
		"and restart %v in a new, empty directory that no other server uses" +
		see("Give each server its own directory") + "; otherwise, %v")
	SeparateDirectories = change("move them to separate directories before any of them restarts" + see("Give each server its own directory"))

	RestoreAddress = change("make the address lead to its own node again; only if that node is gone, and this server is not a node of any deployment " +
		"that is still in use, run DEL quorumlock:meta quorumlock:nodes on it, in the database of its address")
	KeepOneGroup = change("stop all clients, then restart them with an address that lists only one group or cluster" + see(switchClients))
	// RelistSwapped takes the nodes without the moved servers, and all nodes. The first change drops the displaced
	// node and the moved servers' old addresses. The second adds those servers at their new ones.
	RelistSwapped = change("run redlock nodes set %v and then redlock nodes set %v to relist the servers; " +
		"in between, leave the removed servers running, with their data" + see(changeNodes))
	// StartVacated takes a vacated address that does not respond, and [RelistSwapped].
	StartVacated = change("start the server at %v, with its data if it has any; if that address is gone, " +
		"use a new, empty server instead in both of the following lists; if this finding remains, %v")
	// ResetSwapped takes the servers whose identity keeps a displaced node from being restored.
	ResetSwapped = change("make sure that no former server of these nodes runs at any other address, and that all clients " +
		"have the MaxTTL and Replicas that redlock nodes prints; then run " +
		"DEL quorumlock:meta quorumlock:nodes on %v, in the nodes' database, and run doctor again" + see("Reset servers that have swapped addresses"))

	SeeOthers = check("follow the advice for the other problems")
	// GiveAllAddrs takes the addresses of all nodes.
	GiveAllAddrs = check("run doctor again with the addresses of all nodes: %v")
	// RestoreFromInside takes a node's stored address.
	RestoreFromInside = check("run redlock doctor where %v can be reached, such as in a container on the servers' network, " +
		"with the addresses that are used there")
)
