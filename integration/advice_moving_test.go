package main

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file follows the advice that moves the locks to other servers.

// changeTo returns the action that makes the machines with the given numbers the nodes of Fenced clients.
func changeTo(numbers ...int) func(*site, string) {
	return func(s *site, _ string) { s.change(numbers...) }
}

// switchTo is like changeTo, but restarts all clients at once.
func switchTo(numbers ...int) func(*site, string) {
	return func(s *site, _ string) {
		next := s.numbers(numbers...)
		startEmpty(without(next, s.nodes)...)
		s.switchClients(func() { s.nodes = next })
	}
}

// onOtherHosts moves the machines that are not running to loopback addresses of their own.
func onOtherHosts(s *site) {
	for i := len(s.nodes); i < len(s.machines); i++ {
		s.machines[i] = s.place(i+1, 6379)
		s.machines[i].ownConf = ""
	}
	s.grouped = nil
}

// asCache returns the action that gives the application's server an eviction policy.
func asCache(policy string) func(*site) {
	return func(s *site) {
		s.shared.must("CONFIG", "SET", "maxmemory", "1gb")
		s.shared.must("CONFIG", "SET", "maxmemory-policy", policy)
	}
}

var movingAdvice = []adviceRow{
	{
		name: "one node", says: says(advice.AddNodes, advice.ByNodesSet), procedure: changeNodes, slow: true,
		setUp: fencedMasters(1), follow: changeTo(1, 2, 3),
	},
	{
		name: "one node in Plain mode", says: says(advice.AddNodes, advice.ByStoppingClients), procedure: switchClients,
		setUp: plainMasters(1), follow: switchTo(1, 2, 3),
	},
	{
		name: "four nodes", says: says(advice.UseOddCount, advice.ByNodesSet), procedure: changeNodes, slow: true,
		setUp: fencedMasters(4), follow: changeTo(2, 3, 4),
	},
	{
		name: "two nodes in Plain mode", says: says(advice.UseOddCount, advice.ByStoppingClients), procedure: switchClients, slow: true,
		setUp: plainMasters(2), follow: switchTo(1, 2, 3),
	},
	{
		name: "one machine", says: says(advice.SeparateHosts, advice.ByNodesSet), procedure: changeNodes, slow: true,
		provoke: onOtherHosts, follow: changeTo(4, 5, 6),
	},
	{
		name: "one machine in Plain mode", says: says(advice.SeparateHosts, advice.ByStoppingClients), procedure: switchClients,
		setUp: plainMasters(3), provoke: onOtherHosts, follow: switchTo(3, 4, 5),
	},
	{
		name: "eviction on a server for locks", says: says(advice.StopEvictions),
		provoke: asCache("volatile-lru"),
		follow: func(s *site, text string) {
			s.reconfigure([]*machine{s.shared}, "CONFIG SET "+s.quote(text, `maxmemory-policy \w+`))
		},
	},
	{
		name: "one node is a cache", says: says(advice.StopEvictions, advice.ByNodesSet), procedure: changeNodes, slow: true,
		provoke: asCache("allkeys-lru"), follow: changeTo(1, 2, 4),
	},
	{
		name: "the only node is a cache", says: says(advice.StopEvictions, advice.ByStoppingClients), procedure: switchClients, slow: true,
		setUp: fencedMasters(1), provoke: asCache("allkeys-lru"),
		follow: func(s *site, text string) {
			s.setMaxTTL(s.maxTTL)
			switchTo(2)(s, text)
		},
	},
	{
		name: "a cache in Plain mode", says: says(advice.StopEvictions, advice.ByStoppingClients), procedure: switchClients,
		setUp: plainMasters(1), provoke: asCache("volatile-lru"), follow: switchTo(2),
	},
	{
		name: "Garnet in Plain mode", says: says(advice.SwitchClients), procedure: switchClients, slow: true,
		setUp: func(s *site) {
			s.machines[0].program = s.disguisedRedis("redis_git_sha1:", "garnet_version:")
			plainMasters(1)(s)
		},
		follow: switchTo(2),
	},
	{
		name: "servers that were initialized one by one", says: says(advice.JoinServers), procedure: switchClients, slow: true,
		setUp: fencedMasters(1),
		provoke: func(s *site) {
			startEmpty(s.numbers(2, 3)...)
			s.exits(0, "REDLOCK_ADDRS=10.0.0.2 redlock init --new; REDLOCK_ADDRS=10.0.0.3 redlock init --new")
			s.exportAddresses(addresses(s.numbers(1, 2, 3)))
		},
		follow: func(s *site, text string) {
			s.setMaxTTL(s.maxTTL)
			s.switchClients(func() {
				s.nodes = s.numbers(1, 2, 3)
				for _, n := range s.nodes {
					s.exits(0, "admin "+n.cli()+" "+s.quote(text, `DEL( quorumlock:\w+)+`))
				}
			})
		},
	},
	{
		name: "two databases", says: says(advice.UseOneDatabase), procedure: switchClients, slow: true,
		setUp: func(s *site) {
			s.nodes = s.machines[:1]
			startEmpty(s.nodes...)
			s.setMaxTTL(s.maxTTL)
			s.exits(0, "redlock init --new")
			s.database = 1
			s.exportURLs("redis://ADDR/1")
			s.exits(0, "redlock init --new")
		},
		provoke: func(s *site) { s.exportURLs("redis://ADDR") },
		follow: func(s *site, text string) {
			s.switchClients(func() { s.database = 0 })
			cleanUp := "admin 10.0.0.1 " + s.quote(text, `-n \d+`) + " " + s.quote(text, `DEL( quorumlock:\w+)+`)
			s.exits(0, cleanUp)
			s.exits(0, "REDLOCK_ADDRS=redis://10.0.0.1/1 redlock run --wait 1m orders/later -- true") // The database still works.
			s.exits(0, cleanUp)
		},
	},
}

// A program that locks through a Ring moves to a majority of its shards as the error says.
func TestAdviceForARing(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	plainMasters(1)(s) // A Ring keeps each key on one shard.
	s.startBystanders()

	shards := map[string]string{}
	for i, m := range s.machines[:3] {
		shards[fmt.Sprint(i)] = m.addr()
	}
	ring := redis.NewRing(&redis.RingOptions{Addrs: shards})
	_, err := redlock.NewUniversal(ring, s.config)
	err = errors.Join(err, ring.Close())
	if !strings.Contains(fmt.Sprint(named(fmt.Sprint(err))), switchClients) {
		t.Fatalf("got %v, want it to name %q", err, switchClients)
	}

	switchTo(1, 2, 3)(s, "")
	s.wantBystandersUnharmed()
	s.judge()
}
