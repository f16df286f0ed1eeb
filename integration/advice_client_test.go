package main

import (
	"slices"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/lab/delay"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/testutil"
)

// This file follows the advice for a new client that is misconfigured, while the old ones keep running.

// exporting returns the action that sets variables in the shell.
func exporting(variables ...string) func(*site) {
	return func(s *site) { s.exports = append(s.exports, variables...) }
}

// thenExport is like exporting, for following advice.
func thenExport(variables ...string) func(*site, string) {
	return func(s *site, _ string) { exporting(variables...)(s) }
}

// exportAddresses gives the shell other addresses than the clients have.
func (s *site) exportAddresses(addrs ...string) {
	s.exports = append(s.exports, "REDLOCK_ADDRS='"+strings.Join(addrs, ",")+"'")
}

// exportURLs gives the shell a URL for each node, in which ADDR stands for the node's address.
func (s *site) exportURLs(url string) {
	var all []string
	for _, n := range s.nodes {
		all = append(all, strings.Replace(url, "ADDR", n.addr(), 1))
	}
	s.exportAddresses(all...)
}

// useClientsAddresses gives the shell the same addresses as the clients.
func useClientsAddresses(s *site, _ string) {
	if s.grouped != nil {
		first := slices.IndexFunc(s.exports, func(line string) bool { return strings.HasPrefix(line, "REDLOCK_ADDRS=") })
		s.exports = append(s.exports, s.exports[first])
		return
	}
	s.exportAddresses(addresses(s.nodes))
}

var clientAdvice = []adviceRow{
	{
		name: "no password", says: says(advice.GivePassword),
		provoke: exporting("REDLOCK_USER=", "REDLOCK_PASSWORD_FILE="),
		follow:  thenExport("REDLOCK_USER=locks", "REDLOCK_PASSWORD=PASSWORD"),
	},
	{
		name: "no such database", says: says(advice.UseSameDatabase),
		provoke: func(s *site) { s.exportURLs("redis://ADDR/99") },
		follow:  useClientsAddresses,
	},
	{
		name: "a database that no client uses", says: says(advice.UseOneDatabase), reports: "all your clients use database 0",
		provoke: func(s *site) { s.exportURLs("redis://ADDR/1") },
		follow:  useClientsAddresses,
	},
	{
		name: "another deployment name", says: says(advice.UseSameSettings),
		provoke: exporting("REDLOCK_DEPLOYMENT=other"),
		follow:  thenExport("REDLOCK_DEPLOYMENT="),
	},
	{
		name: "not a cluster", says: says(advice.FixLookup), reports: "remove cluster=true",
		setUp:   fencedMasters(1),
		provoke: func(s *site) { s.exportURLs("redis://ADDR?cluster=true") },
		follow:  useClientsAddresses,
	},
	{
		name: "a server under two names", says: says(advice.ListOnce),
		setUp: plainMasters(3),
		provoke: func(s *site) {
			s.exportAddresses(addresses(s.nodes[:2]), strings.Replace(s.nodes[0].addr(), "127.0.0.1", "localhost", 1))
		},
		follow: useClientsAddresses,
	},
	{
		name: "a replica's address in Plain mode", says: says(advice.UseMaster),
		setUp: plainMasters(3),
		provoke: func(s *site) {
			s.addReplicas(s.nodes[2], s.machines[3])
			s.exportAddresses(addresses(s.numbers(1, 2, 4)))
		},
		follow: useClientsAddresses,
	},
	{
		name: "a server that is not a node", says: says(advice.UseListedNodes), procedure: changeNodes, slow: true,
		setUp: fencedMasters(1),
		provoke: func(s *site) {
			startEmpty(s.numbers(2, 3)...)
			s.exportAddresses(addresses(s.numbers(1, 2, 3)))
		},
		follow: func(s *site, _ string) {
			crash(s.numbers(2, 3)...)
			s.exports = nil
			s.change(1, 2, 3)
		},
	},
	{
		name: "an incomplete list", says: says(advice.UseListedNodes),
		provoke: func(s *site) { s.exportAddresses(addresses(s.nodes[:2])) },
		follow: func(s *site, _ string) {
			s.wantOutput(s.exits(0, "redlock nodes"), s.nodes[2].addr())
			useClientsAddresses(s, "")
		},
	},
	{
		name: "a shorter MaxTTL", says: says(advice.RaiseMaxTTL), slow: true,
		provoke: func(s *site) {
			s.exits(0, "redlock nodes set --max-ttl 11s")
			s.exports = append(s.exports, "REDLOCK_MAX_TTL=10s")
		},
		follow: func(s *site, text string) {
			longer, err := time.ParseDuration(strings.TrimPrefix(s.quote(text, `MaxTTL to \w+`), "MaxTTL to "))
			testutil.Must(s.t, err)
			s.setMaxTTL(longer)
			s.restartClients()
		},
	},
	{
		name: "a distant node", says: says(advice.RaiseTimeout), slow: true,
		setUp: func(s *site) {
			s.edit("user default off", "user default on nopass") // The proxy measures itself without a password.
			s.setUp(3)
		},
		provoke: func(s *site) {
			proxy, err := delay.Start(s.nodes[0].addr(), 400*time.Millisecond)
			testutil.Must(s.t, err)
			s.t.Cleanup(proxy.Close)
			s.exportAddresses(proxy.Addr(), addresses(s.nodes[1:]))
			s.flags = "--node-timeout 1500ms"
		},
		follow: func(s *site, _ string) { s.flags = "--node-timeout 5s" },
	},
	{
		name: "Fenced mode on twemproxy", says: says(advice.UsePlain),
		setUp: func(s *site) {
			bed := start(s.t, testbed.Spec{Nodes: 2})
			s.given = []string{runTwemproxy(s.t, bed, "")}
			s.exports = []string{"REDLOCK_USER=", "REDLOCK_PASSWORD_FILE="}
			s.exportAddresses(s.given...)
			s.bystanders.app = redis.NewClient(&redis.Options{Addr: bed.Nodes()[0].Origin})
			s.usePlain()
		},
		provoke: func(s *site) { s.flags = "" },
		follow:  func(s *site, text string) { s.flags = s.quote(text, "--plain") },
	},
}

// mastersWithTLS sets up three masters that require TLS and client certificates, which expire in an hour.
func mastersWithTLS(s *site) {
	s.useTLS()
	s.setUp(3)
}

var withoutTLS = []string{"REDLOCK_TLS=", "REDLOCK_TLS_CA=", "REDLOCK_TLS_CERT=", "REDLOCK_TLS_KEY="}

// addFlags returns the action that passes flags to every command, after checking that the advice names them.
func addFlags(flags ...string) func(*site, string) {
	return func(s *site, text string) {
		for _, flag := range flags {
			name, _, _ := strings.Cut(flag, " ")
			s.wantOutput(text, name)
			s.flags += " " + flag
		}
	}
}

var tlsAdvice = slowRows(mastersWithTLS, []adviceRow{
	{
		name: "no TLS on the client", says: says(advice.UseTLS),
		provoke: exporting(withoutTLS...),
		follow: func(s *site, text string) {
			addFlags("--tls")(s, text)
			exporting("REDLOCK_TLS_CA=ca.crt", "REDLOCK_TLS_CERT=client.crt", "REDLOCK_TLS_KEY=client.key")(s)
		},
	},
	{
		name: "no TLS on the server", says: says(advice.UseTLSPort),
		setUp:   fencedMasters(3),
		provoke: func(s *site) { s.exportURLs("rediss://ADDR") },
		follow:  func(s *site, _ string) { s.exportURLs("redis://ADDR") },
	},
	{
		name: "an unknown CA", says: says(advice.GiveCA),
		provoke: exporting("REDLOCK_TLS_CA="),
		follow:  addFlags("--tls-ca ca.crt"),
	},
	{
		name: "no client certificate", says: says(advice.GiveCertificate),
		provoke: exporting("REDLOCK_TLS_CERT=", "REDLOCK_TLS_KEY="),
		follow:  addFlags("--tls-cert client.crt", "--tls-key client.key"),
	},
	{
		name: "a certificate for another name", says: says(advice.GiveServerName),
		provoke: exporting("REDLOCK_TLS_SERVER_NAME=other.invalid"),
		follow:  addFlags("--tls-server-name localhost"),
	},
	{
		name: "a certificate that no name matches", says: says(advice.GiveServerName),
		provoke: exporting("REDLOCK_TLS_SERVER_NAME=other.invalid"),
		follow: func(s *site, text string) {
			exporting("REDLOCK_TLS_CA=")(s)
			s.exportURLs("rediss://ADDR?" + s.quote(text, `skip_verify=\w+`))
		},
	},
	{
		name: "no verification", says: says(advice.Verify),
		provoke: func(s *site) {
			exporting("REDLOCK_TLS_CA=")(s)
			s.exportURLs("rediss://ADDR?skip_verify=true")
		},
		follow: func(s *site, text string) {
			s.exportURLs("rediss://ADDR")
			addFlags("--tls-ca ca.crt")(s, text)
		},
	},
	{
		name: "a certificate that expires", says: says(advice.RenewCertificate), procedure: "Renew certificates",
		follow: func(s *site, _ string) {
			s.signer.lifetime = year
			s.renew()
		},
	},
	{
		name: "a client certificate that expires", says: says(advice.RenewCertificate), reports: "the client's certificate expires",
		procedure: renewCertificates,
		setUp:     secure(fencedMasters(3)),
		provoke: func(s *site) {
			brief := *s.signer
			brief.lifetime = time.Hour
			brief.issue(s.t, s.path("client"))
		},
		follow: func(s *site, _ string) { s.renew() },
	},
	{
		name: "a CA that expires and is not presented", says: says(advice.ReplaceCA), reports: "the node's certificate", procedure: replaceAuthority,
		setUp: func(s *site) {
			s.useTLS()
			root := authorityFor(s.t, time.Hour, nil)
			trust(s.t, s.path("ca.crt"), root)
			s.issueFrom(authorityFor(s.t, year, &root.Certificate), "node", "client")
			s.issueFrom(root)
			s.setUp(3)
		},
		follow: func(s *site, _ string) { s.replaceAuthority() },
	},
	expiringIntermediate("node"),
	expiringIntermediate("client"),
	certificatesForNames("Sentinel", sentinelGroup),
	certificatesForNames("a cluster", clusterWithReplicas(2)),
})

// issueFrom makes signer the site's CA, and has it issue certificates for a year to the given owners.
func (s *site) issueFrom(signer authority, owners ...string) {
	signer.lifetime = year
	s.signer = &signer
	for _, owner := range owners {
		signer.issue(s.t, s.path(owner))
	}
}

// loadCertificate makes every server present a new certificate from signer.
func (s *site) loadCertificate(signer authority) {
	signer.issue(s.t, s.path("node"))
	for _, m := range without(s.all(), s.sentinels()) {
		m.must("CONFIG", "SET", "tls-cert-file", s.path("node.crt"))
	}
}

// expiringIntermediate returns the row for an intermediate CA that has signed the certificate of "node" or "client".
func expiringIntermediate(owner string) adviceRow {
	return adviceRow{
		name: "an intermediate CA of the " + owner, says: says(advice.RenewChain), reports: owner + "'s certificate", procedure: renewCertificates,
		setUp: secure(func(s *site) {
			expiring := authorityFor(s.t, time.Hour, &s.signer.Certificate)
			expiring.lifetime = year
			expiring.issue(s.t, s.path(owner))
			s.setUp(3)
		}),
		follow: func(s *site, _ string) {
			s.issueFrom(authorityFor(s.t, year, &s.signer.Certificate))
			s.renew()
		},
	}
}

// certificatesForNames returns the row for servers that are announced by IP addresses which their certificates lack.
func certificatesForNames(name string, setUp func(*site)) adviceRow {
	return adviceRow{
		name: "certificates without IP addresses with " + name, says: says(advice.CertifyAddress), reports: "master", procedure: renewCertificates,
		setUp: secure(setUp),
		provoke: func(s *site) {
			mistaken := *s.signer
			mistaken.isForNames = true
			s.loadCertificate(mistaken)
		},
		follow: func(s *site, _ string) { s.renew() },
	}
}
