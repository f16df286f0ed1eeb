package sentinel

import (
	"fmt"
	"net"
	"strconv"
	"strings"
)

// Info holds the fields of an INFO reply, or of one replica's line in it.
type Info map[string]string

// ParseInfo parses an INFO reply.
func ParseInfo(text string) Info { return parseFields(text, "\n", ":") }

func parseFields(text string, between, within string) Info {
	fields := Info{}
	for field := range strings.SplitSeq(text, between) {
		name, value, _ := strings.Cut(strings.TrimSpace(field), within)
		fields[name] = value
	}
	return fields
}

// Number returns a numeric field, or 0 if it is missing.
func (i Info) Number(name string) int64 {
	n, _ := strconv.ParseInt(i[name], 10, 64)
	return n
}

// Replicas returns the connected replicas, each with an additional field "addr".
func (i Info) Replicas() (all []Info) {
	for n := range i.Number("connected_slaves") {
		replica := parseFields(i[fmt.Sprint("slave", n)], ",", "=")
		if replica.Number("port") != 0 { // A backup, such as redis-cli --rdb, has no port.
			replica["addr"] = net.JoinHostPort(replica["ip"], replica["port"])
			all = append(all, replica)
		}
	}
	return all
}
