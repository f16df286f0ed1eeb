package access

import (
	"reflect"

	"github.com/redis/go-redis/v9"
)

// credentialFields lists the go-redis options that control authentication. AuthEmptyPassword was
// added in go-redis 9.24.
var credentialFields = []string{
	"Username", "Password", "AuthEmptyPassword",
	"CredentialsProvider", "CredentialsProviderContext", "StreamingCredentialsProvider",
}

// CopyCredentials copies the authentication options from one set of client options to another. It
// looks the fields up by name, because a program may use a newer go-redis than this module requires,
// and dropping an option would make the locker connect as the default user.
func CopyCredentials[O redis.Options | redis.ClusterOptions](to *redis.Options, from *O) {
	target, source := reflect.ValueOf(to).Elem(), reflect.ValueOf(from).Elem()
	for _, name := range credentialFields {
		if value := source.FieldByName(name); value.IsValid() {
			target.FieldByName(name).Set(value)
		}
	}
}
