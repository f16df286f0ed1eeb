package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/otelredlock"
)

// stuckCalls is the number of calls that wait behind the holder that hangs.
const stuckCalls = 179

// runOther runs a service that either calls Elect or waits for locks without a deadline. The kind
// "classes" does the latter, and reports key classes. The kind "stuck" also has a holder that hangs.
func runOther(kind, addr, ttl string) error {
	var options []otelredlock.Option
	if kind == "classes" || kind == "stuck" {
		options = append(options, otelredlock.WithKeyClass(func(key string) string {
			class, _, _ := strings.Cut(key, "/")
			return class
		}))
	}
	observer, metrics, err := newMetrics(options...)
	if err != nil {
		return err
	}
	cfg := redlock.Config{Observer: observer}
	if cfg.TTL, err = time.ParseDuration(ttl); err != nil {
		return err
	}
	locker, err := redlock.DialEnv(cfg)
	if err != nil {
		return err
	}
	if kind == "elect" {
		go locker.Elect(context.Background(), "leader", func(ctx context.Context, _ uint64) error {
			<-ctx.Done()
			return nil
		})
		return http.ListenAndServe(addr, metrics)
	}
	if kind == "stuck" {
		if _, err := locker.Lock(context.Background(), "billing/1"); err != nil {
			return err
		}
		for range stuckCalls {
			go locker.Lock(context.Background(), "billing/1")
		}
	}
	for _, prefix := range []string{"orders/1/", "orders/2/", "invoices/1/"} {
		go func() {
			for range time.Tick(100 * time.Millisecond) {
				_ = locker.Do(context.Background(), prefix+kind, func(context.Context, *redlock.Lease) error {
					_, err := locker.TryLock(context.Background(), prefix+kind) // a refused call, for the dashboard
					return err
				})
			}
		}()
	}
	return http.ListenAndServe(addr, metrics)
}

// monitor is a Prometheus server that runs the project's rules, optionally in accelerated time. It
// scrapes and evaluates once per scaled minute, matching Prometheus's defaults.
type monitor struct {
	t    *testing.T
	addr string
}

func (c *cluster) monitor(minute time.Duration, targets map[string]string) monitor {
	rules, err := os.ReadFile("../../docs/monitoring/alerts.yml")
	must(c.t, err)
	scaled := regexp.MustCompile(`(\[|offset |for: )\d+[smhd]`).ReplaceAllStringFunc(string(rules), func(text string) string {
		digits := strings.IndexAny(text, "0123456789")
		var count float64
		_, _ = fmt.Sscan(text[digits:len(text)-1], &count)
		minutes := count * map[byte]float64{'s': 1.0 / 60, 'm': 1, 'h': 60, 'd': 24 * 60}[text[len(text)-1]]
		return fmt.Sprintf("%s%.0fms", text[:digits], minutes*float64(minute.Milliseconds()))
	})
	config := fmt.Sprintf("global: {scrape_interval: %[1]dms, evaluation_interval: %[1]dms}\nrule_files: [alerts.yml]\nscrape_configs:\n",
		minute.Milliseconds())
	for job, addr := range targets {
		config += fmt.Sprintf("  - {job_name: %s, static_configs: [{targets: [%q]}]}\n", job, addr)
	}
	m, dir := monitor{c.t, testutil.FreeAddr(c.t)}, c.t.TempDir()
	must(c.t, os.WriteFile(filepath.Join(dir, "alerts.yml"), []byte(scaled), 0o600))
	must(c.t, os.WriteFile(filepath.Join(dir, "prometheus.yml"), []byte(config), 0o600))
	c.start("prometheus", "--config.file", filepath.Join(dir, "prometheus.yml"),
		"--storage.tsdb.path", filepath.Join(dir, "data"), "--web.listen-address", m.addr)
	return m
}

// jobs returns the jobs for which a query has a result, sorted.
func (m monitor) jobs(query string) []string { return m.labelValues("job", query) }

// labelValues returns the distinct values of a label in a query's result, sorted.
func (m monitor) labelValues(label, query string) (values []string) {
	body, _ := call("GET", "http://"+m.addr+"/api/v1/query?query="+url.QueryEscape(query), nil)
	var answer struct {
		Data struct {
			Result []struct{ Metric map[string]string }
		}
	}
	_ = json.Unmarshal([]byte(body), &answer) // while Prometheus starts, there is no result
	for _, series := range answer.Data.Result {
		values = append(values, series.Metric[label])
	}
	slices.Sort(values)
	return slices.Compact(values)
}

// While most nodes are down, Prometheus pages for each kind of service within five minutes, and keeps
// paging until the outage ends. Without -full, each minute in the rules lasts 3 s.
func TestOutagePages(t *testing.T) {
	c := newCluster(t, 2*time.Second, "prometheus")
	minute := 3 * time.Second
	if *full {
		minute = time.Minute
	}
	all := []string{"classes", "elect", "lock", "spread"}
	targets := map[string]string{"spread": c.replica().addr}
	for _, kind := range all[:3] {
		targets[kind] = testutil.FreeAddr(t)
		c.start(os.Args[0], kind, targets[kind], c.ttl.String())
	}
	m := c.monitor(minute, targets)
	until(t, "all services to hold locks", func() bool {
		return slices.Equal(m.jobs(`rate(redlock_node_answer_duration_seconds_count{redlock_outcome="done"}[3m]) > 0`), all)
	})
	// RedlockExtendsFail also pages, but only for the first minutes.
	const paging = `ALERTS{severity="page",alertstate="firing",alertname!="RedlockExtendsFail"}`
	if paged := m.jobs(paging); len(paged) > 0 {
		t.Errorf("pages before the outage: %v", paged)
	}

	c.signalMajority(syscall.SIGSTOP)
	began, first := time.Now(), make(map[string]time.Duration)
	// The outage outlasts the three minutes for which the rules remember a counter's last change.
	until(t, "a page for each service", func() bool {
		paged := m.jobs(paging)
		for _, job := range all {
			switch isPaged := slices.Contains(paged, job); {
			case isPaged && first[job] == 0:
				first[job] = time.Since(began)
			case !isPaged && first[job] > 0:
				t.Fatalf("%s: the alert stopped firing %v into the outage", job, time.Since(began))
			}
		}
		return len(first) == len(all) && time.Since(began) > 4*minute+2*c.ttl
	})
	// The library's own times are not scaled, so only a full run shows how soon a page fires.
	for job, after := range first {
		t.Logf("%s: paged after %v", job, after.Round(time.Second/10))
		if *full && after > 5*time.Minute {
			t.Errorf("%s: paged too late", job)
		}
	}
	c.signalMajority(syscall.SIGCONT)
	until(t, "the end of all pages", func() bool { return len(m.jobs(paging)) == 0 })
}

// The dashboard's panels by key class show each class, or a single series if the service defines none.
func TestDashboardShowsKeyClasses(t *testing.T) {
	c := newCluster(t, 2*time.Second, "prometheus")
	classes := map[string][]string{"classes": {"invoices", "orders"}, "lock": {"unclassified"}}
	targets := make(map[string]string)
	for kind := range classes {
		targets[kind] = testutil.FreeAddr(t)
		c.start(os.Args[0], kind, targets[kind], c.ttl.String())
	}
	m := c.monitor(time.Second, targets)

	for _, title := range []string{"Wait time by key class", "Hold time by key class", "Refused calls by key class"} {
		for job, want := range classes {
			variables := strings.NewReplacer("$job", job, "$instance", ".*", "$__rate_interval", "1m")
			query := variables.Replace(panelQuery(t, title)) + " > 0"
			until(t, fmt.Sprintf("%q to show %v", title, want), func() bool {
				return slices.Equal(m.labelValues("redlock_key_class", query), want)
			})
		}
	}
}

// Behind a holder that hangs, no call finishes. The dashboard ranks its class first all the same, from the
// second scrape at the latest, and shows how many calls are waiting.
func TestDashboardShowsAStuckLock(t *testing.T) {
	c := newCluster(t, 2*time.Second, "prometheus")
	addr := testutil.FreeAddr(t)
	c.start(os.Args[0], "stuck", addr, c.ttl.String())
	until(t, "the calls to wait", func() bool {
		metrics, _ := call("GET", "http://"+addr+"/metrics", nil)
		return regexp.MustCompile(fmt.Sprintf(`(?m)^redlock_queue_depth\{.*"billing".*\} %d$`, stuckCalls)).MatchString(metrics)
	})
	m := c.monitor(time.Second, map[string]string{"stuck": addr})

	variables := strings.NewReplacer("$job", "stuck", "$instance", ".*")
	waiting := variables.Replace(panelQuery(t, "Waiting calls by key class"))
	var second string // the time of the second successful scrape
	until(t, "two scrapes", func() bool {
		second = m.secondScrape()
		return second != ""
	})

	// The @ modifier makes the result independent of how late this test asks.
	waiting = strings.ReplaceAll(waiting, "})", "} @ "+second+")")
	first := fmt.Sprintf("topk(1, %s) == %d", waiting, stuckCalls)
	if got := m.labelValues("redlock_key_class", first); !slices.Equal(got, []string{"billing"}) {
		t.Errorf("%s: got the classes %v, want billing", first, got)
	}
}

// secondScrape returns the Unix time of the second successful scrape, or "" if there has been none.
func (m monitor) secondScrape() string {
	body, _ := call("GET", "http://"+m.addr+"/api/v1/query?query="+url.QueryEscape("up[1h]"), nil)
	scrapes := regexp.MustCompile(`\[([\d.]+),"1"\]`).FindAllStringSubmatch(body, 2)
	if len(scrapes) < 2 {
		return ""
	}
	return scrapes[1][1]
}

// A prefix may be binary, but Prometheus's exporter fails the whole scrape for a label that is not UTF-8.
func TestMetricsWithABinaryPrefix(t *testing.T) {
	observer, metrics, err := newMetrics()
	must(t, err)
	observer.Spread(t.Context(), redlock.Share{Prefix: "tenants\xff/"})

	response := httptest.NewRecorder()
	metrics.ServeHTTP(response, httptest.NewRequest("GET", "/metrics", nil))
	if response.Code != http.StatusOK || !strings.Contains(response.Body.String(), "tenants\uFFFD/") {
		t.Errorf("got the status %d and %q", response.Code, response.Body)
	}
}

// panelQuery returns the first query of the dashboard's panel with the given title.
func panelQuery(t *testing.T, title string) string {
	text, err := os.ReadFile("../../docs/monitoring/dashboard.json")
	must(t, err)
	var dashboard struct {
		Panels []struct {
			Title   string
			Targets []struct{ Expr string }
		}
	}
	must(t, json.Unmarshal(text, &dashboard))

	for _, panel := range dashboard.Panels {
		if panel.Title == title {
			return panel.Targets[0].Expr
		}
	}
	t.Fatalf("the dashboard has no panel %q", title)
	return ""
}
